package export

import (
	"cmp"
	"encoding/json"
	"math"
	"net/http"
	"net/netip"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/auditfacts"
	"github.com/iapmesh/iapmesh/audit/collect"
	"github.com/iapmesh/iapmesh/internal/text/lazy"
)

// event is an OCSF 1.5.0 API Activity event (class 6003). See
// https://schema.ocsf.io/1.5.0/classes/api_activity.
type event struct {
	CategoryUID  int      `json:"category_uid"`
	ClassUID     int      `json:"class_uid"`
	ActivityID   int      `json:"activity_id"`
	ActivityName string   `json:"activity_name,omitempty"`
	TypeUID      int      `json:"type_uid"`
	SeverityID   severity `json:"severity_id"`
	StatusID     int      `json:"status_id"`
	StatusCode   string   `json:"status_code,omitempty"`
	StatusDetail string   `json:"status_detail,omitempty"`
	Time         int64    `json:"time"` // Unix time in milliseconds
	Count        uint64   `json:"count,omitempty"`
	StartTime    int64    `json:"start_time,omitempty"`
	EndTime      int64    `json:"end_time,omitempty"`
	Metadata     struct {
		Version   string `json:"version"`
		UID       string `json:"uid"` // the audit record's ID
		EventCode string `json:"event_code"`
		Product   named  `json:"product"`
	} `json:"metadata"`
	Actor struct {
		User    *user  `json:"user,omitempty"`
		Session *uid   `json:"session,omitempty"`
		AppName string `json:"app_name,omitempty"`
	} `json:"actor"`
	API struct {
		Operation string `json:"operation"`
		Service   *named `json:"service,omitempty"` // the route that was requested
		Request   *uid   `json:"request,omitempty"`
	} `json:"api"`
	Source struct {
		IP     string `json:"ip,omitempty"`
		Name   string `json:"name,omitempty"`
		Subnet string `json:"subnet_uid,omitempty"`
	} `json:"src_endpoint"`
	Resources []affected    `json:"resources,omitempty"`
	Request   *httpRequest  `json:"http_request,omitempty"`
	Response  *httpResponse `json:"http_response,omitempty"`
	// Unmapped is the complete record, as shown by `iapmesh query audit`.
	Unmapped json.RawMessage `json:"unmapped"`
}

type named struct {
	Name   string `json:"name"`
	Vendor string `json:"vendor_name,omitempty"`
}

type uid struct {
	UID string `json:"uid"`
}

type user struct {
	UID        string `json:"uid,omitempty"`
	Name       string `json:"name"`
	Email      string `json:"email_addr,omitempty"`
	Credential string `json:"credential_uid,omitempty"` // the ID of the key that the caller presented
}

type httpRequest struct {
	Method string `json:"http_method,omitempty"`
	URL    struct {
		Hostname string `json:"hostname,omitempty"`
		Path     string `json:"path"`
	} `json:"url"`
}

type httpResponse struct {
	Code int `json:"code"`
}

// affected is an OCSF Resource Details object that identifies the target of a change.
type affected struct {
	Type string `json:"type"`
	UID  string `json:"uid"`
}

// OCSF values for activity_id and status_id.
const (
	activityCreate, activityRead, activityUpdate, activityDelete, activityOther = 1, 2, 3, 4, 99
	statusUnknown, statusSuccess, statusFailure                                 = 0, 1, 2
)

// emailPattern matches the addresses that OCSF's type email_t allows. Identity providers accept more.
var emailPattern = lazy.MustCompile("^[a-zA-Z0-9!#$%&'*+,./=?^_`{|}~-]+@[a-zA-Z0-9-]+\\.[a-zA-Z0-9.-]+$")

func eventOf(e collect.Entry) event {
	r, facts := &e.Record, factsOf(&e.Record)
	v := event{CategoryUID: 6, ClassUID: 6003, ActivityID: activityOther, Time: r.Time.UnixMilli(),
		SeverityID: severityOf(r.Kind, facts.Result), Unmapped: r.AppendWithContent(nil)}
	v.Metadata.Version, v.Metadata.UID, v.Metadata.EventCode = "1.5.0", e.ID.String(), string(r.Kind)
	v.Metadata.Product = named{"iapmesh", "iapmesh"}
	v.API.Operation = facts.Action

	v.setActor(&facts)
	v.setSource(facts.Source, e.ID.Node)
	v.setStatus(&facts)
	v.setTargets(&facts)
	if r.Kind != audit.KindForged {
		v.setRequest(r)
		v.setSpan(cmp.Or(r.Refusals, r.Gap))
	}

	if v.ActivityID == activityOther {
		v.ActivityName = v.API.Operation
	}
	v.TypeUID = v.ClassUID*100 + v.ActivityID
	return v
}

// setActor sets the actor to the caller, or to iapmesh itself if no caller triggered the record.
func (v *event) setActor(f *auditfacts.Facts) {
	if f.Subject == "" && !f.Source.IsValid() && f.Result != auditfacts.Refused {
		v.Actor.AppName = "iapmesh"
		return
	}

	v.Actor.User = &user{UID: f.Subject, Name: cmp.Or(f.Email, f.Subject, "unknown"), Credential: f.CallerKey}
	if emailPattern.MatchString(f.Email) {
		v.Actor.User.Email = f.Email
	}
	if f.Session != "" {
		v.Actor.Session = &uid{f.Session}
	}
}

// setSource sets the source to the caller's address or network, falling back to the node that wrote the
// record.
func (v *event) setSource(source netip.Prefix, node string) {
	switch {
	case source.IsSingleIP():
		v.Source.IP = source.Addr().String()
	case source.IsValid():
		v.Source.Name, v.Source.Subnet = source.String(), source.String()
	default:
		v.Source.Name = node
	}
}

func (v *event) setStatus(f *auditfacts.Facts) {
	v.StatusCode, v.StatusDetail = string(f.Result), f.Reason

	// For a decision, the status reflects whether access was allowed, even if the application then failed.
	switch {
	case f.Result == auditfacts.Unknown:
		v.StatusID = statusUnknown
	case f.Result == auditfacts.Succeeded, f.Decision == audit.Allow:
		v.StatusID = statusSuccess
	default:
		v.StatusID = statusFailure
	}
}

// setTargets adds the route of a request, and the users, sessions, keys and routes that a change affects.
func (v *event) setTargets(f *auditfacts.Facts) {
	if f.Route != "" {
		v.API.Service = &named{Name: f.Route}
	}

	add := func(kind string, ids ...string) {
		for _, id := range ids {
			if id != "" {
				v.Resources = append(v.Resources, affected{Type: kind, UID: id})
			}
		}
	}
	add("user", f.Target)
	add("session", f.TargetSession)
	add("key", f.TargetKeys...)
	add("route", f.ChangedRoutes...)
}

// setSpan sets the count and time range for a record that aggregates refusals or missing records.
func (v *event) setSpan(span *audit.Span) {
	if span == nil {
		return
	}

	v.Count = min(span.Count, math.MaxInt32)
	if !span.From.IsZero() && !span.To.IsZero() {
		v.StartTime, v.EndTime = span.From.UnixMilli(), span.To.UnixMilli()
	}
}

// setRequest adds the details of the HTTP request that the record belongs to, if any.
func (v *event) setRequest(r *audit.Record) {
	if r.RequestID != "" {
		v.API.Request = &uid{r.RequestID}
	}
	if r.Status != 0 {
		v.Response = &httpResponse{r.Status}
	}
	if r.Method == "" {
		return
	}

	v.Request = &httpRequest{}
	switch r.Method { // the schema allows only these methods; PATCH was added in 1.6.0
	case http.MethodConnect, http.MethodDelete, http.MethodGet, http.MethodHead, http.MethodOptions,
		http.MethodPost, http.MethodPut, http.MethodTrace:
		v.Request.Method = r.Method
	}
	v.Request.URL.Hostname, v.Request.URL.Path = r.Host, cmp.Or(r.Path, "/")

	// An outcome repeats the method of its decision, but must not count as a second request.
	if r.Kind == audit.KindDecision || r.Kind == audit.KindSignIn || r.Kind == audit.KindSignOut {
		v.API.Operation, v.ActivityID = r.Method, activityOf(r.Method)
	}
}

func activityOf(method string) int {
	switch method {
	case http.MethodPost:
		return activityCreate
	case http.MethodGet, http.MethodHead:
		return activityRead
	case http.MethodPut, http.MethodPatch:
		return activityUpdate
	case http.MethodDelete:
		return activityDelete
	}
	return activityOther
}

// events encodes a batch as a JSON array.
func events(entries []collect.Entry) ([]byte, error) {
	all := make([]event, len(entries))
	for i, e := range entries {
		all[i] = eventOf(e)
	}
	return json.Marshal(all)
}
