package flow

import (
	"fmt"
	"testing"

	"github.com/lib/pq"
	"github.com/lib/pq/pqerror"
)

func TestIsOutage(t *testing.T) {
	for want, texts := range map[bool][]string{
		true: {
			`pq: password authentication failed for user "app"`,
			`pq: cannot execute INSERT in a read-only transaction`,
			`pq: permission denied for table orders`,
			`HTTP request returned unexpected response code (401)`,
			`Post "https://a": tls: failed to verify certificate: x509: certificate has expired or is not yet valid`,
			`(NotWritablePrimary) not primary`,
			`connection(a:27017[-3]) socket was unexpectedly closed: EOF`,
			`OOM command not allowed when used memory > 'maxmemory'.`,
			`cluster_block_exception: unexpected response code (403), Error: index [a] blocked`,
		},
		false: {
			`pq: invalid input syntax for type integer: "WRONGPASS"`,
			`Error 1062 (23000): Duplicate entry 'timed out' for key 'PRIMARY'`,
			`bulk write exception: write errors: [E11000 duplicate key error]`,
		},
	} {
		for _, text := range texts {
			if got := IsOutage(text); got != want {
				t.Errorf("IsOutage(%q) = %t", text, got)
			}
		}
	}
}

func TestPostgresOutagesInAnyLanguage(t *testing.T) {
	for code, want := range map[pqerror.Code]bool{"53100": true, "57P03": true, "55P03": true, "23505": false, "08P01": false} {
		err := fmt.Errorf("write: %w", &pq.Error{Code: code, Message: "Fehler"})
		if got := isUnavailable(err) || isInterrupted(err); got != want {
			t.Errorf("%s: outage = %t", code, got)
		}
	}
}

func TestSummarize(t *testing.T) {
	for _, c := range []struct{ text, want string }{
		{
			"failed assignment (line 2): expected string value, got number from field `this.card` (4111)",
			"failed assignment (line 2): expected string value, got number from field `this.card` ...",
		},
		{"Failed to send message to mongodb: E11000 duplicate key error { card: 4111 }", "Failed to send message to mongodb ... duplicate key ..."},
		{`pq: invalid input syntax for type integer: "a"Alice"b"`, "... invalid input syntax ..."},
		{"http://a/Alice: HTTP request returned unexpected response code (400): 400 Alice, Error: x", "... unexpected response code (400) ..."},
		{"pq: Alice is overdrawn", "(text withheld, since it may quote a message)"},
	} {
		if got := Summarize(c.text); got != c.want {
			t.Errorf("Summarize(%q) = %q, want %q", c.text, got, c.want)
		}
	}
}
