// Package configcmd implements the commands that change the configuration or predict its effect, such as
// apply, diff, explain, access and test policy.
package configcmd
