package controller

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"strings"
	"time"

	corev1 "k8s.io/api/core/v1"
	networkingv1 "k8s.io/api/networking/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/iapmesh/iapmesh/cmd/iapmesh-ingress/internal/translate"
	"github.com/iapmesh/iapmesh/internal/text/escape"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Event reasons. Users filter Events by these values, so they must not change.
const (
	reasonPublished    = "Published"
	reasonTLSIgnored   = "TLSIgnored"
	reasonRouteWarning = "RouteWarning"
	reasonInvalid      = "Invalid"
	reasonHostConflict = "HostConflict"
	reasonNotSynced    = "NotSynced"

	reasonSolverIgnored      = "SolverIgnored"
	reasonControllerConflict = "ControllerConflict"
)

const (
	// repeatInterval is how often an ongoing Warning is emitted again to keep it visible. By default,
	// Kubernetes deletes Events after an hour.
	repeatInterval = 30 * time.Minute

	maxDetail   = 700 // maximum bytes of an error in a message
	maxFindings = 5   // maximum Events for the findings of one commit
)

type event struct {
	kind, reason, message string
	period                int64 // the number of repeat intervals since the Unix epoch
}

// newEvent escapes the message, which can contain text from an Ingress and is shown in terminals.
func newEvent(kind, reason, message string) event {
	return event{kind, reason, escape.Line(message), time.Now().UnixNano() / int64(repeatInterval)}
}

// repeats reports whether e duplicates the last event. NotSynced messages are not compared, because
// connection errors differ in each attempt.
func (e event) repeats(last event) bool {
	return e.period == last.period && e.reason == last.reason &&
		(e.message == last.message || e.reason == reasonNotSynced)
}

func (r *reporter) publishedEvents(
	result *translate.Result, rollout *iapmeshv1.Rollout, findings []*iapmeshv1.Finding, hasAddress bool,
) []event {
	var names []string
	for _, doc := range result.Stored {
		names = append(names, doc.Ref().String())
	}

	message := fmt.Sprintf("%s: %s.", phrase.Some(names, 3), describeRollout(rollout))
	if len(result.Stored[0].Spec.(*resource.Route).Allow) == 0 {
		message += " The annotation iapmesh.dev/route has no allow rule, so only the mesh's policies grant access."
	}
	if !hasAddress {
		message += fmt.Sprintf(" The status is empty until the Service %s has an address.", r.PublishService)
	}
	events := []event{newEvent(corev1.EventTypeNormal, reasonPublished, message)}

	if len(result.Ingress.Spec.TLS) > 0 {
		events = append(events, newEvent(corev1.EventTypeNormal, reasonTLSIgnored, "spec.tls is ignored. The "+
			"proxies serve HTTPS with certificates from ACME or from tlsSecrets in the iapmesh chart."))
	}
	if result.Warning != "" {
		events = append(events, newEvent(corev1.EventTypeWarning, reasonRouteWarning, sentence(result.Warning)))
	}
	for _, f := range findings[:min(len(findings), maxFindings)] {
		events = append(events,
			newEvent(corev1.EventTypeWarning, reasonRouteWarning, phrase.Clip(f.Text, maxDetail)))
	}
	return events
}

// ignoredEvents returns Warnings about the parts of a published Ingress that have no effect.
func ignoredEvents(result *translate.Result) (events []event) {
	if result.HasSolverPaths {
		events = append(events, newEvent(corev1.EventTypeWarning, reasonSolverIgnored, "The ACME challenge "+
			"paths are ignored, and the other paths are in force. "+sentence(translate.SolverAdvice)))
	}
	return events
}

// problemEvent returns a Warning that explains why an Ingress is not published and how that affects its
// users.
func problemEvent(result *translate.Result) event {
	if errors.As(result.Problem, new(*translate.WriterConflictError)) {
		return newEvent(corev1.EventTypeWarning, reasonControllerConflict,
			sentence(translate.Describe(result.Problem))+" Until then, the previous rules still apply.")
	}

	effect := "The routes of this Ingress deny all requests until this is corrected."
	if open := result.OpenRoutes(); len(open) > 0 {
		effect = "The controller cannot close " + phrase.Some(open, 3) + ", so the previous rules still apply: " +
			"ask an owner of the mesh."
	} else if len(result.Stored) == 0 {
		effect = "This Ingress has no routes."
	}

	reason := reasonInvalid
	if errors.As(result.Problem, new(*translate.HostConflictError)) {
		reason = reasonHostConflict
	}
	return newEvent(corev1.EventTypeWarning, reason, sentence(translate.Describe(result.Problem))+" "+effect)
}

func notSyncedEvent(err error) event {
	return newEvent(corev1.EventTypeWarning, reasonNotSynced,
		"This version of the Ingress may not be in force, and earlier rules may still apply: "+
			sentence(err.Error()))
}

func sentence(detail string) string {
	detail = phrase.Clip(detail, maxDetail)
	if strings.TrimRight(detail, ".?…") == detail {
		detail += "."
	}
	return detail
}

func describeRollout(r *iapmeshv1.Rollout) string {
	if behind := uint32(len(r.Behind)) + r.MoreBehind; behind > 0 {
		return fmt.Sprintf("in force on %d of %d nodes", r.InForce, r.InForce+behind)
	}
	return "in force on " + phrase.Count(r.InForce, "node")
}

// emit creates an Event for a version of an Ingress, and reports whether the Event was stored. The Event's
// name is derived from its content, so a restarted controller does not create duplicates.
func (r *reporter) emit(ctx context.Context, ing *networkingv1.Ingress, version string, e event) bool {
	id := sha256.Sum256(fmt.Appendln(nil, ing.UID, version, e))
	now := metav1.Now()

	err := r.Cluster.CreateEvent(ctx, &corev1.Event{
		ObjectMeta: metav1.ObjectMeta{Namespace: ing.Namespace, Name: fmt.Sprintf("iapmesh-ingress.%x", id[:12])},
		InvolvedObject: corev1.ObjectReference{APIVersion: networkingv1.SchemeGroupVersion.String(),
			Kind:      "Ingress",
			Namespace: ing.Namespace, Name: ing.Name, UID: ing.UID, ResourceVersion: version},
		Type: e.kind, Reason: e.reason, Message: e.message,
		Source:         corev1.EventSource{Component: "iapmesh-ingress"},
		FirstTimestamp: now, LastTimestamp: now, Count: 1,
	})
	if err != nil && !apierrors.IsAlreadyExists(err) {
		r.Log.Warn("cannot create an Event", "ingress", translate.Key(ing), "reason", e.reason, "error", err)
		return false
	}
	return true
}
