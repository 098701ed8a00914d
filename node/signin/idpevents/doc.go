// Package idpevents handles notifications that identity providers initiate: logout tokens, front-channel and
// SAML logout, Shared Signals, and SCIM. It calls them reports, and runs on the leader.
//
// A report is verified here, not by the proxy that forwarded it. It can end only sessions from the provider
// that sent it. While there is no leader, a proxy runs a Standby, and queues what needs the leader.
//
// Discovery is handled by node/signin/idpclient, forwarding by node/signin/login, and ending sessions by
// node/signin/signins.
package idpevents
