package postgres_test

import (
	"fmt"
	"strconv"
	"strings"
	"testing"
)

func TestBatchIsRecordedAsOneStatement(t *testing.T) {
	t.Parallel()
	named := func(name string) string { return bind("", name) + execute("") }
	unnamed := func(sql string) string { return parse("", sql) + bind("", "") + msg('D', "P\x00") + execute("") }
	inserted := bound + complete("INSERT 0 2")
	described := parsed + bound + msg('n', "") + complete("INSERT 0 2")
	for name, c := range map[string]struct {
		user, db string
		content  bool
		want     []string
	}{
		"prepared once": {
			user: parse("s", "a") + strings.Repeat(named("s"), 3) + syncs, db: parsed + strings.Repeat(inserted, 3) + ready,
			want: []string{"statement 1, name=s, sql=a, times=3", "result 1, command=INSERT 0 2, rows=6, sql=a, succeeded=3"},
		},
		"prepared for each row": {
			user: unnamed("a") + unnamed("a") + unnamed("b") + syncs, db: strings.Repeat(described, 3) + ready,
			want: []string{"statement 1, sql=a, times=2", "statement 2, sql=b",
				"result 1, command=INSERT 0 2, rows=4, sql=a, succeeded=2", "result 2, command=INSERT 0 2, rows=2, sql=b"},
		},
		"a row fails": {
			user: strings.Repeat(named("s"), 4) + syncs, db: inserted + bound + failure("23505", "twice") + ready,
			want: []string{"statement 1, name=s, times=4", "result 1, command=INSERT 0 2, error=23505, rows=2, succeeded=1"},
		},
		"the last row is not executed": {
			user: named("s") + bind("", "s") + syncs, db: inserted + bound + ready,
			want: []string{"statement 1, name=s, times=2", "result 1, command=INSERT 0 2, rows=2, succeeded=1"},
		},
		"with parameters": {
			content: true, user: bind("", "s", "1", "2") + execute("") + bind("", "s", "3", "4") + execute("") + bind("", "t", "5") + syncs,
			want: []string{"statement 1, name=s, times=2", "parameters 1$1 = \"1\"\n$2 = \"2\"\n$1 = \"3\"\n$2 = \"4\"\n",
				"statement 2, name=t", "parameters 2$1 = \"5\"\n"},
		},
		"not with another name": {
			user: named("s") + named("t") + named("s"),
			want: []string{"statement 1, name=s", "statement 2, name=t", "statement 3, name=s"},
		},
		"not with another text under the name": {
			user: named("") + parse("", "b") + msg('D', "S\x00") + named(""),
			want: []string{"statement 1, name=", "prepare 2, sql=b", "statement 3, name=, prepared_by=2, sql=b"},
		},
		"not with a text that its event lacks": {
			user: parse("", "a") + msg('D', "S\x00") + named("") + parse("", "a") + named(""),
			want: []string{"prepare 1, sql=a", "statement 2, name=, prepared_by=1, sql=a", "statement 3, sql=a"},
		},
		"not across anything else": {
			user: named("s") + syncs + named("s") + query("a") + named("s") + execute("p") + named("s") + bind("p", "s") + execute("p"),
			want: []string{"statement 1, name=s", "statement 2, name=s", "statement 3, sql=a", "statement 4, name=s",
				"fetch 5, portal=p", "statement 6, name=s", "statement 7, name=s, portal=p"},
		},
	} {
		run(t, name, func(h *harness) {
			h.content = c.content
			h.logsIn().user.sends(c.user)
			h.wantReceived(h.db, c.user)
			h.db.sends(c.db)
			h.wantRecorded(c.want...)
		})
	}
}

func TestEachRowOfBatchIsRecordedBeforeItRuns(t *testing.T) {
	t.Parallel()
	run(t, "with few syncs", func(h *harness) {
		const rows = 4000
		var sent, want strings.Builder
		for i := range rows {
			value := fmt.Sprintf("%0200d", i)
			sent.WriteString(bind("", "s", value) + execute(""))
			fmt.Fprintf(&want, "$1 = %q\n", value)
		}

		h.content = true
		h.logsIn().disk = make(chan error)
		defer close(h.disk)
		h.user.sends(sent.String())

		var passed, content string
		for syncs := 1; passed != sent.String(); syncs++ {
			h.wantReceived(h.db)
			h.disk <- nil
			passed += h.db.received()
			var counted int
			content = ""
			for _, e := range h.recorded() {
				times, _ := strconv.Atoi(e.Detail["times"])
				counted += max(times, strings.Count(e.Detail["event"], "statement"))
				content += string(e.Content)
			}
			if run := strings.Count(passed, execute("")); run > counted || counted > rows || syncs > 8 {
				h.t.Fatalf("%d rows were forwarded and %d recorded after %d syncs; want every forwarded row recorded once, with at most 8 syncs",
					run, counted, syncs)
			}
		}

		if content != want.String() {
			h.t.Errorf("%d bytes of parameters are recorded, want the %d bytes that were sent", len(content), want.Len())
		}
	})
}

func TestLongParametersAreStreamedNotBuffered(t *testing.T) {
	t.Parallel()
	value := strings.Repeat("x", 5<<20)
	for name, message := range map[string]string{
		"Bind":         bind("", "s", value),
		"FunctionCall": msg('F', u32(955)+"\x00\x00\x00\x01"+u32(len(value))+value+"\x00\x00"),
	} {
		run(t, name, func(h *harness) {
			h.content = true
			resume := h.logsIn().stallsDisk()
			h.user.sends(message[:4<<20])
			h.wantReceived(h.db)

			resume()
			passed := h.db.received()
			if len(passed) < 4<<20-64<<10 {
				h.t.Errorf("%d bytes were forwarded, want nearly all of the 4 MiB sent so far", len(passed))
			}

			h.user.sends(message[4<<20:])
			h.wantReceived(h.db, message[len(passed):])
			e := h.recorded()
			if len(e) != 10 || !strings.HasPrefix(string(e[1].Content), `$1 = "xxx`) || e[9].Detail["event"] != "cut" {
				h.t.Errorf("got %d events, want 10, with the start of the parameter and a final cut event", len(e))
			}
		})

		run(t, name+" is cancelled before it is sent", func(h *harness) {
			resume := h.logsIn().stallsDisk()
			h.user.sends(message, syncs, query("next"))
			h.cancels(key)
			resume()
			if got := h.db.received(); len(got) > 200 || !strings.HasSuffix(got, syncs+query("next")) {
				h.t.Errorf("the database received %.200q, want the long message dropped and the next query forwarded", got)
			}
		})
	}

	run(t, "a name does not hide beyond what is held", func(h *harness) {
		h.logsIn().user.sends(bind(value, "s"))
		h.wantFatalError("08P01", "malformed")
		h.wantReceived(h.db)
	})
}
