package export

import (
	"cmp"
	"encoding/json"
	"net/http"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/collect"
)

// event is an API Activity (class 6003) of OCSF 1.5.0, https://schema.ocsf.io/1.5.0/classes/api_activity.
type event struct {
	CategoryUID  int    `json:"category_uid"`
	ClassUID     int    `json:"class_uid"`
	ActivityID   int    `json:"activity_id"`
	ActivityName string `json:"activity_name,omitempty"`
	TypeUID      int    `json:"type_uid"`
	SeverityID   int    `json:"severity_id"`
	StatusID     int    `json:"status_id"`
	StatusDetail string `json:"status_detail,omitempty"`
	Time         int64  `json:"time"` // milliseconds
	Metadata     struct {
		Version   string `json:"version"`
		UID       string `json:"uid"` // the record's position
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
		Service   *named `json:"service,omitempty"` // the route
		Request   *uid   `json:"request,omitempty"`
	} `json:"api"`
	Source struct {
		IP   string `json:"ip,omitempty"`
		Name string `json:"name,omitempty"`
	} `json:"src_endpoint"`
	Request  *httpRequest  `json:"http_request,omitempty"`
	Response *httpResponse `json:"http_response,omitempty"`
	// The whole record, as `iapmesh query audit` shows it.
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
	UID   string `json:"uid,omitempty"`
	Name  string `json:"name"`
	Email string `json:"email_addr,omitempty"`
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

// The numbers that OCSF gives to what a record says.
const (
	activityCreate, activityRead, activityUpdate, activityDelete, activityOther = 1, 2, 3, 4, 99
	severityInformational, severityLow, severityHigh                            = 1, 2, 4
	statusUnknown, statusSuccess, statusFailure                                 = 0, 1, 2
)

func eventOf(e collect.Entry) event {
	r := &e.Record
	v := event{CategoryUID: 6, ClassUID: 6003, ActivityID: activityOther, SeverityID: severityInformational,
		Time: r.Time.UnixMilli(), StatusID: statusUnknown, Unmapped: r.AppendWithContent(nil)}
	v.Metadata.Version, v.Metadata.UID, v.Metadata.EventCode = "1.5.0", e.ID.String(), string(r.Kind)
	v.Metadata.Product = named{"iapmesh", "iapmesh"}
	v.Actor.AppName, v.API.Operation, v.Source.Name = "iapmesh", string(r.Kind), e.ID.Node
	if r.Kind == audit.KindForged { // nothing that it says is repeated as a fact
		v.SeverityID = severityHigh
	} else {
		v.describe(r)
	}
	if v.ActivityID == activityOther {
		v.ActivityName = v.API.Operation
	}
	v.TypeUID = v.ClassUID*100 + v.ActivityID
	return v
}

// describe says who did what, by which request, and whether they were allowed to.
func (v *event) describe(r *audit.Record) {
	switch r.Decision {
	case audit.Allow:
		v.StatusID = statusSuccess
	case audit.Deny:
		v.StatusID, v.SeverityID = statusFailure, severityLow
	}
	v.StatusDetail = r.Reason
	if r.SourceIP != "" {
		v.Source.IP, v.Source.Name = r.SourceIP, ""
	}
	if a := r.Actor; r.SourceIP != "" || a.Subject != "" {
		v.Actor.AppName = ""
		v.Actor.User = &user{UID: a.Subject, Name: cmp.Or(a.Email, a.Subject, "unknown"), Email: a.Email}
		if a.SessionID != "" {
			v.Actor.Session = &uid{a.SessionID}
		}
	}
	if r.Route != "" {
		v.API.Service = &named{Name: r.Route}
	}
	if r.RequestID != "" {
		v.API.Request = &uid{r.RequestID}
	}
	if r.Status != 0 {
		v.Response = &httpResponse{r.Status}
	}
	if r.Method == "" {
		return
	}
	v.API.Operation = r.Method
	v.Request = &httpRequest{}
	switch r.Method { // the schema allows no others; PATCH came with 1.6.0
	case http.MethodConnect, http.MethodDelete, http.MethodGet, http.MethodHead, http.MethodOptions,
		http.MethodPost, http.MethodPut, http.MethodTrace:
		v.Request.Method = r.Method
	}
	v.Request.URL.Hostname, v.Request.URL.Path = r.Host, cmp.Or(r.Path, "/")
	switch r.Method {
	case http.MethodPost:
		v.ActivityID = activityCreate
	case http.MethodGet, http.MethodHead:
		v.ActivityID = activityRead
	case http.MethodPut, http.MethodPatch:
		v.ActivityID = activityUpdate
	case http.MethodDelete:
		v.ActivityID = activityDelete
	}
}

// events encodes a batch as a JSON array.
func events(entries []collect.Entry) ([]byte, error) {
	all := make([]event, len(entries))
	for i, e := range entries {
		all[i] = eventOf(e)
	}
	return json.Marshal(all)
}
