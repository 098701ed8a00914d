package proxy_test

import (
	"net/http"
	"testing"

	"github.com/coder/websocket"

	"github.com/iapmesh/iapmesh/audit"
)

func TestKubernetesRecordsInputOnlyIfEnabledWithoutTTY(t *testing.T) {
	t.Parallel()
	answersInput := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		c, err := websocket.Accept(w, r, &websocket.AcceptOptions{Subprotocols: []string{"v5.channel.k8s.io"}})
		if err != nil {
			return
		}
		_, _, _ = c.Read(r.Context())
		_ = c.Write(r.Context(), websocket.MessageBinary, []byte("\x01done"))
		_ = c.Close(websocket.StatusNormalClosure, "")
	})

	for _, tc := range []struct{ input, tty, want string }{
		{"true", "false", "input:rm file output:done "}, {"true", "true", "output:done "},
		{"false", "false", "output:done "},
	} {
		mesh := newClusterMesh(t, options{routes: "audit: {content: true, input: " + tc.input + "}\n", app: answersInput})
		c, _, err := mesh.exec("command=sh&stdin=true&tty="+tc.tty, "v5.channel.k8s.io")
		if err == nil {
			err = c.Write(t.Context(), websocket.MessageBinary, []byte("\x00rm file"))
		}
		if err == nil {
			_, _, err = c.Read(t.Context())
		}
		if err != nil {
			t.Fatal(err)
		}

		got := ""
		for _, r := range mesh.awaitRecords(audit.KindOutcome, 1) { // no wait is needed, because the client has already received the output
			if r.Content != nil {
				got += r.Detail[audit.DetailEvent] + ":" + string(r.Content.Data) + " "
			}
		}
		if got != tc.want {
			t.Errorf("case %+v: recorded content = %q, want %q", tc, got, tc.want)
		}
	}
}
