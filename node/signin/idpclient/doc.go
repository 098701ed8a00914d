// Package idpclient is the mesh's client for OpenID Connect, GitHub and SAML identity providers. It discovers
// a provider, builds the browser's sign-in request, verifies the response, and later checks that the sign-in
// is still valid. Application and console sign-ins both pass a provider's reply to [Client.Interpret].
//
// The package maintains these invariants:
//
//   - Tokens and secrets are sent only to the provider's own endpoints, over HTTPS, and never appear in
//     errors.
//   - Groups that cannot be read reliably are unknown, never an empty list.
//   - A failed lookup of an email address is not treated as the user having none; see Proof.checkAddress.
//
// Other packages handle the browser and its cookies (node/signin/login), schedule rechecks
// (node/signin/signins), and process the events that providers send (node/signin/idpevents).
package idpclient
