# Optional features of control nodes: ACME DNS challenges in Route 53, and access to the audit bucket. By default these
# values are empty, so that upgrading the module changes no IAM policy.

locals {
  dns_challenges = length(var.dns_challenge_zones) > 0
  route53_script = "/usr/local/bin/iapmesh-route53"

  dns_challenge_files = local.dns_challenges ? [{ path = local.route53_script, permissions = "0755", content = file("${path.module}/route53.sh") }] : []

  # A dns_challenge in control_config takes precedence.
  dns_challenge_config = {
    for key in(local.dns_challenges ? ["control"] : []) : key => merge(
      { dns_challenge = { command = concat([local.route53_script, var.region], [for domain, zone in var.dns_challenge_zones : "${domain}=${zone}"]) } },
      try(var.control_config.control, {}),
    )
  }

  # Allow only the two API calls that route53.sh makes. A control node must not be able to redirect user-facing
  # hostnames.
  dns_challenge_statements = concat(
    [
      for domain, zone in var.dns_challenge_zones : {
        Effect = "Allow", Action = "route53:ChangeResourceRecordSets", Resource = "arn:${local.arn[1]}:route53:::hostedzone/${zone}"
        Condition = {
          "ForAllValues:StringEquals" = { "route53:ChangeResourceRecordSetsRecordTypes" = ["TXT"] }
          "ForAllValues:StringLike" = {
            "route53:ChangeResourceRecordSetsNormalizedRecordNames" = ["_acme-challenge.${domain}", "_acme-challenge.*.${domain}"]
          }
        }
      }
    ],
    local.dns_challenges ? [{ Effect = "Allow", Action = "route53:GetChange", Resource = "arn:${local.arn[1]}:route53:::change/*" }] : [],
  )

  # "s3://BUCKET/PREFIX" becomes "BUCKET/PREFIX". Both lists have at most one element.
  audit_paths = var.audit_bucket_access ? try([trimsuffix(trimprefix(var.control_config.audit.bucket.url, "s3://"), "/")], []) : []
  audit_keys  = var.audit_bucket_access ? try(compact([var.control_config.audit.bucket.kms_key_id]), []) : []

  # Allow the four S3 API calls that audit/internal/objects/bucket.go makes.
  audit_bucket_statements = concat(
    [
      for path in local.audit_paths :
      { Effect = "Allow", Action = ["s3:GetObject", "s3:PutObject", "s3:DeleteObject"], Resource = "arn:${local.arn[1]}:s3:::${path}/*" }
    ],
    # Not limited to the prefix: S3 answers 403 instead of 404 for a missing object unless the caller may list the bucket.
    [for path in local.audit_paths : { Effect = "Allow", Action = "s3:ListBucket", Resource = "arn:${local.arn[1]}:s3:::${split("/", path)[0]}" }],
    [
      for key in local.audit_keys : {
        Effect    = "Allow", Action = ["kms:GenerateDataKey", "kms:Decrypt"], Resource = key
        Condition = { StringLike = { "kms:ViaService" = "s3.*.amazonaws.com" } }
      }
    ],
  )
}
