// Package admincmd has the commands that inspect and change a running mesh through its API, such as status,
// get, key, node, revoke and rotate. They need an administrator's profile.
package admincmd
