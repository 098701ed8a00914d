package auditscenario_test

import (
	"bytes"
	"encoding/json"
	"fmt"
	"maps"
	"os"
	"slices"
	"strconv"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// readers returns, for each export, a function that decodes what the export has delivered.
func (r *receivers) readers() map[string]func(*testing.T) []report {
	each := func(export string, read func(*testing.T, []byte) []report) func(*testing.T) []report {
		return func(t *testing.T) (reports []report) {
			for _, message := range r.received(export) {
				reports = append(reports, read(t, message)...)
			}
			return reports
		}
	}

	return map[string]func(*testing.T) []report{
		"file": func(*testing.T) []report {
			data, _ := os.ReadFile(r.file) // the file may not exist yet
			return reportsOf(decodeLines(data))
		},
		"syslog": each("syslog", readSyslogMessage),
		"ocsf":   each("ocsf", readOCSF),
		"otlp":   each("otlp", readOTLP),
	}
}

// checkExports waits until each export has delivered every record, and compares the records with the
// expected entries.
func (in *investigator) checkExports(t *testing.T) {
	for name, read := range in.receivers.readers() {
		delivered := map[audit.ID]report{} // keyed by ID, because an export may deliver a record more than once
		isPending := func(i item) bool { return delivered[i.stored.ID].facts == nil }

		for began := time.Now(); time.Since(began) < patience; <-time.After(100 * time.Millisecond) {
			for _, r := range read(t) {
				delivered[r.id] = r
			}
			if !slices.ContainsFunc(in.items, isPending) {
				break
			}
		}
		in.compare(t, "export "+name, func(item) bool { return true }, slices.Collect(maps.Values(delivered)))
	}
}

// exportAgain restarts the aggregator with new receivers. New exports begin with the oldest stored record.
func (in *investigator) exportAgain() {
	in.receivers = startReceivers(in.t, in.mesh)
	for i := range in.receivers.exports {
		in.receivers.exports[i].Name += "-again"
	}

	in.home.Stop()
	in.home.Configure(func(c *node.Config) { c.Audit.Export = in.receivers.exports })
	in.home.Start()
	in.home.AwaitReady()
	in.edge.AwaitReport()
}

// readSyslogMessage reads "<PRIORITY>1 TIME NODE iapmesh RUN KIND - JSON".
func readSyslogMessage(t *testing.T, message []byte) []report {
	const severityWarning = 4
	var priority int
	must.Get(fmt.Sscanf(string(message), "<%d>", &priority))

	fields := bytes.SplitN(message, []byte(" "), 8)
	reports := reportsOf(decodeLines(append(bytes.Clone(fields[7]), '\n')))
	reports[0].facts["kind"] = string(fields[5])
	reports[0].facts["warning"] = strconv.FormatBool(priority%8 == severityWarning)
	return reports
}

func readOCSF(t *testing.T, body []byte) (reports []report) {
	var events []struct {
		Metadata struct {
			UID  string
			Code string `json:"event_code"`
		}
		Actor struct{ User struct{ UID string } }
		API   struct {
			Operation string
			Service   struct{ Name string }
		}
		Source    struct{ IP string } `json:"src_endpoint"`
		Resources []struct{ Type, UID string }
		Severity  int    `json:"severity_id"`
		Status    int    `json:"status_id"`
		Result    string `json:"status_code"`
		Count     int
	}
	must.Do(t, json.Unmarshal(body, &events))

	const informational, failure = 1, 2
	for _, e := range events {
		affected := map[string][]string{}
		for _, r := range e.Resources {
			affected[r.Type] = append(affected[r.Type], r.UID)
		}

		facts := map[string]string{
			"kind": e.Metadata.Code, "action": e.API.Operation, "subject": e.Actor.User.UID,
			"target": sorted(affected["user"]), "source": e.Source.IP, "route": e.API.Service.Name,
			"changed routes": sorted(affected["route"]), "refusals": "",
			"warning": strconv.FormatBool(e.Severity > informational),
		}
		if e.Status == failure && e.Result == "refused" {
			facts["refusals"] = strconv.Itoa(max(e.Count, 1))
		}
		reports = append(reports, report{parseID(t, e.Metadata.UID), facts})
	}
	return reports
}

// otlpValue is the JSON form of OTLP's AnyValue message.
type otlpValue struct {
	StringValue, IntValue string
	ArrayValue            struct{ Values []otlpValue }
}

func (v otlpValue) String() string {
	var values []string
	for _, element := range v.ArrayValue.Values {
		values = append(values, element.String())
	}
	return v.StringValue + v.IntValue + sorted(values)
}

func readOTLP(t *testing.T, body []byte) (reports []report) {
	var request struct {
		ResourceLogs [1]struct {
			ScopeLogs [1]struct {
				LogRecords []struct {
					SeverityNumber int
					Attributes     []struct {
						Key   string
						Value otlpValue
					}
				}
			}
		}
	}
	must.Do(t, json.Unmarshal(body, &request))

	const severityWarn = 13
	for _, r := range request.ResourceLogs[0].ScopeLogs[0].LogRecords {
		a := map[string]string{}
		for _, attribute := range r.Attributes {
			a[attribute.Key] = attribute.Value.String()
		}

		reports = append(reports, report{parseID(t, a["log.record.uid"]), map[string]string{
			"action": a["iapmesh.action"], "subject": a["user.id"], "target": a["iapmesh.target"],
			"source": a["client.address"], "keys": a["iapmesh.keys"], "route": a["iapmesh.route"],
			"changed routes": a["iapmesh.changed_routes"], "refusals": a["iapmesh.refusals"],
			"warning": strconv.FormatBool(r.SeverityNumber >= severityWarn),
		}})
	}
	return reports
}
