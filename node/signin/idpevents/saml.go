package idpevents

import (
	"encoding/json"
	"net/http"
	"slices"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/signin/saml"
	"github.com/iapmesh/iapmesh/node/signin/signins"
)

// signOutSAML ends the sessions identified by a SAML logout request. The response tells the proxy how to send
// the browser back to the provider, using either the Location header or a form in the body.
func (rs *Reports) signOutSAML(w http.ResponseWriter, r *http.Request) {
	provider := r.PathValue("provider")
	reply, err := rs.endSAML(r, provider)
	if status := rs.outcome(r.Context(), provider, "saml_sign_out", err); err != nil {
		http.Error(w, err.Error(), status)
		return
	}
	if reply.address != "" {
		w.Header().Set("Location", reply.address)
	}
	w.WriteHeader(http.StatusFound)
	if reply.form != nil {
		_ = json.NewEncoder(w).Encode(reply.form) // it fails only if the proxy has disconnected
	}
}

// confirmation is the logout response that tells a provider that the sessions have ended. It is empty if the
// provider does not accept one.
type confirmation struct {
	address string
	form    *saml.Form
}

func (rs *Reports) endSAML(r *http.Request, provider string) (reply confirmation, err error) {
	var none confirmation
	p, err := rs.lookupSender(r.Context(), provider)
	if err != nil {
		return none, err
	}
	if p.SAML == nil {
		return none, fault.New(fault.Invalid, "identity provider %s does not use SAML", provider)
	}
	// The proxy supplies the port. A wrong port only makes verification fail.
	m, err := rs.Client.SAMLMesh(rs.Views.Load(), r.Header.Get(HeaderPort))
	if err != nil {
		return none, err
	}
	m.Now = rs.receivedAt(r)

	var asked *saml.SignOut
	if r.Method == http.MethodPost {
		asked, err = m.ReadSignOutForm(p.SAML, r.PostFormValue("SAMLRequest"))
	} else {
		asked, err = m.ReadSignOut(p.SAML, r.URL.RawQuery)
	}
	if err != nil {
		return none, err
	}
	who := signins.Who{Subject: provider + "/" + asked.NameID}
	if p.Attributes.SubjectAttribute != "" {
		who.Subject = "" // the subject comes from an attribute, not from the NameID
	}
	err = rs.once(provider, &report{id: asked.ID}, func() error {
		sessions, err := rs.sessionsToEnd(r, provider, asked)
		if err != nil {
			return err
		}

		for _, session := range sessions {
			who.Session = session
			if err := rs.SignIns.EndSessions(r.Context(), provider, who, reasonSignedOut); err != nil {
				return err
			}
		}
		return nil
	})
	if err != nil {
		return none, err
	}
	state := r.FormValue("RelayState")
	if reply.address, err = m.Confirm(p.SAML, asked, state); err == nil && reply.address == "" {
		reply.form, err = m.ConfirmByForm(p.SAML, asked, state)
	}
	return reply, err
}

const transientNameID = "urn:oasis:names:tc:SAML:2.0:nameid-format:transient"

// sessionsToEnd returns the digests of the sessions that a verified logout request ends. An empty digest
// means all of the user's sessions.
//
// Providers such as SimpleSAMLphp identify only their latest assertion, which may not have created a sign-in
// because it was for the console or was refused. The request therefore also ends the session of the browser
// that delivered it, unless the request is known to be about another user or browser.
func (rs *Reports) sessionsToEnd(r *http.Request, provider string, asked *saml.SignOut) ([]string, error) {
	if len(asked.Sessions) == 0 {
		return []string{""}, nil
	}
	var named []string
	for _, index := range asked.Sessions {
		named = append(named, saml.Session{NameID: asked.NameID, Index: index}.Digest())
	}

	var own saml.Session
	// If the header is missing, Index stays empty.
	_ = json.Unmarshal([]byte(r.Header.Get(HeaderBrowserSession)), &own)
	otherUser := own.NameID != asked.NameID && own.Format != transientNameID
	if own.Index == "" || otherUser || slices.Contains(named, own.Digest()) {
		return named, nil
	}

	foreign, err := rs.SignIns.BelongElsewhere(r.Context(), provider, named, own.Digest())
	if err != nil || foreign {
		return named, err
	}
	return append(named, own.Digest()), nil
}
