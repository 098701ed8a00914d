#!/bin/bash
# The control.dns_challenge.command of control nodes: it writes the TXT records of ACME's DNS-01 challenge to Route 53.
#
#   iapmesh-route53 REGION DOMAIN=ZONE-ID... present|cleanup NAME VALUE
set -euo pipefail
export AWS_DEFAULT_REGION=$1 AWS_MAX_ATTEMPTS=10 AWS_PAGER=
shift
action=${*: -3:1} name=${*: -2:1} value=${*: -1}

# If one domain is below another, the longer one is authoritative for the record.
domain='' zone=''
for pair in "${@:1:$#-3}"; do
	candidate=${pair%%=*}
	if [[ $name == *."$candidate" && ${#candidate} -gt ${#domain} ]]; then
		domain=$candidate zone=${pair#*=}
	fi
done
if [ -z "$zone" ]; then
	echo "$name is not below any domain of dns_challenge_zones" >&2
	exit 1
fi

# example.com and *.example.com use the same name. Multivalue records let both values exist at the same time.
change() {
	aws route53 change-resource-record-sets --hosted-zone-id "$zone" --query ChangeInfo.Id --output text --change-batch "$(
		cat <<-JSON
			{"Changes": [{"Action": "$1", "ResourceRecordSet": {"Name": "$name", "Type": "TXT", "TTL": 10,
			"MultiValueAnswer": true, "SetIdentifier": "$value", "ResourceRecords": [{"Value": "\"$value\""}]}}]}
		JSON
	)"
}

if [ "$action" = present ]; then
	id=$(change UPSERT)
	aws route53 wait resource-record-sets-changed --id "$id" # until all name servers of the zone have it
else
	change DELETE >/dev/null
fi
