package main

import (
	"context"
	"io"
	"net/http"
	"regexp"
	"strings"
	"time"

	"github.com/rogpeppe/go-internal/testscript"

	"github.com/iapmesh/iapmesh/dev"
)

var waitingRequest = regexp.MustCompile(`href="(https://[^"]*/requests/\w+)"`)

// answerRequest is the command "answer approve|refuse [REASON]": bob answers the next request that the portal shows.
func answerRequest(ts *testscript.TestScript, neg bool, args []string) {
	if neg || len(args) == 0 {
		ts.Fatalf("usage: answer approve|refuse [REASON]")
	}

	form := map[string]string{"answer": args[0], "reason": strings.Join(args[1:], " ")}
	browser, err := userBrowser(ts.Getenv("SSL_CERT_FILE"))
	ts.Check(err)
	defer browser.Client.CloseIdleConnections()
	name, password, _ := strings.Cut(ts.Getenv("BOB"), " ")
	portal := "https://" + ts.Getenv("ECHO") + "/.iapmesh/routes"

	for deadline := time.Now().Add(patience); time.Now().Before(deadline); <-time.After(100 * time.Millisecond) {
		page, err := browser.SignIn(context.Background(), portal, name, password)
		if err != nil {
			continue
		}
		text, _ := io.ReadAll(page.Body)
		if found := waitingRequest.FindSubmatch(text); found != nil {
			page, err = browser.Submit(context.Background(), page,
				dev.Form{Action: string(found[1]), Method: http.MethodPost}, form)
			if err == nil && page.StatusCode == http.StatusOK {
				return
			}
		}
	}
	ts.Fatalf("timed out waiting until bob has answered a request")
}
