// Package idpclient is the mesh as a client of identity providers: OpenID Connect, GitHub and SAML. It
// discovers a provider, says where a browser asks it, verifies its answer, and asks it later whether the
// sign-in still holds. Applications and the console both pass a provider's reply to [Client.Interpret].
//
// Invariants. Tokens and secrets go to the provider's own endpoints alone, over HTTPS, and never into an
// error. Groups that cannot be read for certain are not known; they are never an empty list. An
// address that a failed call could not tell is not "no address": see Proof.checkAddress.
//
// It leaves to others the browser and its cookies (node/login), when to ask again (node/signins), and what
// providers report by themselves (node/internal/idpevents).
package idpclient
