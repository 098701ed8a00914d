// Package configcmd has the commands that change the configuration or predict its effect: apply, diff,
// policy, explain and access.
package configcmd
