package deploy_test

import (
	"encoding/base64"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/testkit/must"
)

// cloudDeployment describes the resources that a cloud's file has created, in a form that is the same for
// all clouds.
type cloudDeployment struct {
	machines  map[string]cloudMachine // by region
	addresses map[string]string       // by region
	access    map[string][]string     // by region, such as "tcp/22 192.0.2.0/24"
	record    string
	targets   []string // the addresses that the DNS record points to
}

type cloudMachine struct {
	ID, Size, Image string
	UserData        string // including the SSH key
}

// cloudResource is a resource of `terraform show -json`, with the attributes that the tests read.
type cloudResource struct {
	Mode, Type, Index string
	Values            struct {
		ID, Name, FQDN   string
		Records, RRDatas []string

		// AWS
		AMI          string
		InstanceType string `json:"instance_type"`
		UserData     string `json:"user_data"`
		PublicIP     string `json:"public_ip"`
		Ingress      []struct {
			Protocol string
			From     int      `json:"from_port"`
			To       int      `json:"to_port"`
			CIDRs    []string `json:"cidr_blocks"`
		}
		Disks    []struct{ Encrypted bool } `json:"root_block_device"`
		Metadata map[string]string
		IMDS     []struct {
			Tokens string `json:"http_tokens"`
		} `json:"metadata_options"`

		// Google Cloud
		Address      string
		Zone         string
		InstanceID   string   `json:"instance_id"`
		MachineType  string   `json:"machine_type"`
		SourceRanges []string `json:"source_ranges"`
		Allow        []struct {
			Protocol string
			Ports    []string
		}
		BootDisk []struct {
			Params []struct{ Image string } `json:"initialize_params"`
		} `json:"boot_disk"`
		ServiceAccounts []struct{} `json:"service_account"`

		// Azure
		Size       string
		IPAddress  string `json:"ip_address"`
		MachineID  string `json:"virtual_machine_id"`
		CustomData string `json:"custom_data"`
		Keys       []struct {
			Key string `json:"public_key"`
		} `json:"admin_ssh_key"`
		Rules []struct {
			Protocol string
			Port     string   `json:"destination_port_range"`
			CIDRs    []string `json:"source_address_prefixes"`
		} `json:"security_rule"`
	}
}

func (d *cloudDeployment) allow(region, protocol, port string, cidrs []string) {
	for _, cidr := range cidrs {
		d.access[region] = append(d.access[region], strings.ToLower(protocol)+"/"+port+" "+cidr)
	}
}

func (d *cloudDeployment) addAWS(t *testing.T, resource cloudResource) {
	t.Helper()
	region, v := resource.Index, resource.Values
	switch resource.Type {
	case "aws_eip":
		d.addresses[region] = v.PublicIP
	case "aws_route53_record":
		d.record, d.targets = v.Name, v.Records
	case "aws_security_group":
		for _, rule := range v.Ingress {
			ports := slices.Compact([]string{fmt.Sprint(rule.From), fmt.Sprint(rule.To)})
			d.allow(region, rule.Protocol, strings.Join(ports, "-"), rule.CIDRs)
		}
	case "aws_instance":
		d.machines[region] = cloudMachine{ID: v.ID, Size: v.InstanceType, Image: v.AMI, UserData: v.UserData}
		if !v.Disks[0].Encrypted || v.IMDS[0].Tokens != "required" {
			t.Errorf("%s: disks = %+v, metadata = %+v, want encryption and IMDSv2", region, v.Disks, v.IMDS)
		}
	}
}

// allRegions is the key of cloudDeployment.access for a global firewall.
const allRegions = "all"

func (d *cloudDeployment) addGoogle(t *testing.T, resource cloudResource) {
	t.Helper()
	region, v := resource.Index, resource.Values
	switch resource.Type {
	case "google_compute_address":
		d.addresses[region] = v.Address
	case "google_dns_record_set":
		d.record, d.targets = strings.TrimSuffix(v.Name, "."), v.RRDatas
	case "google_compute_firewall":
		for _, rule := range v.Allow {
			d.allow(allRegions, rule.Protocol, strings.Join(rule.Ports, ","), v.SourceRanges)
		}
	case "google_compute_instance":
		d.machines[region] = cloudMachine{
			ID: v.InstanceID, Size: v.MachineType, Image: v.BootDisk[0].Params[0].Image,
			UserData: fmt.Sprint(v.Metadata),
		}
		if len(v.ServiceAccounts) > 0 {
			t.Errorf("%s: the machine has a service account, want none", region)
		}
		if len(strings.TrimPrefix(v.Zone, region+"-")) != 1 {
			t.Errorf("%s: zone = %q, want an ordinary zone", region, v.Zone)
		}
	}
}

func (d *cloudDeployment) addAzure(t *testing.T, resource cloudResource) {
	t.Helper()
	region, v := resource.Index, resource.Values
	switch resource.Type {
	case "azurerm_public_ip":
		d.addresses[region] = v.IPAddress
	case "azurerm_dns_a_record":
		d.record, d.targets = strings.TrimSuffix(v.FQDN, "."), v.Records
	case "azurerm_network_security_group":
		for _, rule := range v.Rules {
			d.allow(region, rule.Protocol, rule.Port, rule.CIDRs)
		}
	case "azurerm_linux_virtual_machine":
		// The image stays empty, because the state records only "latest".
		script, err := base64.StdEncoding.DecodeString(v.CustomData)
		must.Do(t, err)
		d.machines[region] = cloudMachine{
			ID: v.MachineID, Size: v.Size, UserData: v.Keys[0].Key + string(script),
		}
	}
}
