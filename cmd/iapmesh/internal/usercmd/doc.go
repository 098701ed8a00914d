// Package usercmd has the commands for the users of a mesh: login, token, connect, kubeconfig, ssh-config,
// request and approval. They talk to proxies with the user's sign-in, and need no administrator's profile.
// The program for Windows has only these commands.
package usercmd
