// Package usercmd implements the commands for end users: login, token, connect, kubeconfig, ssh-config,
// request and approval. They call proxies with the user's session and need no administrator profile. The
// Windows binary contains only these commands.
package usercmd
