// Package admincmd implements the commands that inspect and change a running mesh through its API, such as
// status, get, revoke and rotate. They require an administrator's profile.
package admincmd
