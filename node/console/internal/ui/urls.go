package ui

import (
	"net/url"

	"github.com/iapmesh/iapmesh/node/resource"
)

// Paths that several sections link to.
const (
	RequestsPath  = "/access/requests"
	ResourcesPath = "/access/resources"
	HistoryPath   = "/access/history"
)

// RouteURL returns the URL of a route's page.
func RouteURL(name string) string { return "/access/route/" + url.PathEscape(name) }

// UserURL returns the URL of the page that shows what a user or a group can access.
func UserURL(name string) string { return "/access/user?q=" + url.QueryEscape(name) }

// ResourceURL returns the URL of a resource's editor.
func ResourceURL(ref resource.Ref) string {
	return ResourcesPath + "/" + ref.Kind + "/" + url.PathEscape(ref.Name)
}

// AccessRequestURL returns the URL of a request for temporary access.
func AccessRequestURL(id string) string { return RequestsPath + "/" + url.PathEscape(id) }

// EventsURL returns the URL that lists the commands and statements of a user or a request. filter is "user"
// or "request", and value must be query-escaped.
func EventsURL(period, filter, value string) string {
	return "/audit?answer=event&from=" + period + "&" + filter + "=" + value
}
