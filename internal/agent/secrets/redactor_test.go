package secrets_test

import (
	"errors"
	"fmt"
	"net/url"
	"strings"
	"testing"

	"freehold.dev/freehold/internal/agent/secrets"
)

func TestRedactor(t *testing.T) {
	values := map[string]string{
		"password": `p"ss w/rd`, "longer": `p"ss w/rd-2`, "key": "-----BEGIN KEY-----\nabcdefgh\nijklmnop\n", "dsn": "a@b c:d", "short": "abc", "empty": "",
	}
	var redactor secrets.Redactor
	if text := `p"ss w/rd`; redactor.Redact(text) != text {
		t.Fatal("redacted an untracked value")
	}
	get := redactor.Track(func(name string) (string, error) {
		if value, found := values[name]; found {
			return value, nil
		}
		return "zzzz", errors.New("there is none")
	})
	for name, want := range values {
		if value, err := get(name); value != want || err != nil {
			t.Fatal(name, value, err)
		}
	}
	if _, err := get("other"); err == nil {
		t.Fatal("Track dropped the error")
	}
	for text, want := range map[string]string{
		`login p"ss w/rd failed`:          "login ••• failed",
		`"p\"ss w/rd"`:                    `"•••"`,
		`http://u:p%22ss%20w%2Frd@host/`:  "http://u:•••@host/",
		`u:a%40b%20c%3Ad@host`:            "u:•••@host",
		`q=p%22ss+w%2Frd`:                 "q=•••",
		`p"ss w/rd-2`:                     "•••",
		"bad key: ijklmnop, abcdefgh":     "bad key: •••, •••",
		"abc, zzzz and what is no secret": "abc, zzzz and what is no secret",
	} {
		if got := redactor.Redact(text); got != want {
			t.Errorf("%s: got %s, want %s", text, got, want)
		}
	}
}

func TestRedactorKnowsWhatURLsMakeOfAValue(t *testing.T) {
	for _, c := range []struct{ format, value string }{
		{"postgres://u:%s@db/x", "hunter2/tail"},
		{"postgres://u:%s@db/x", "hunter2?tail"},
		{"postgres://u:%s@db/x", "a/hunter2#tail"},
		{"%s", "postgres://u:hunter2/a#b@db/x"},
		{"http://host/%s", "hunter2 é&/x"},
	} {
		var redactor secrets.Redactor
		redactor.Add(c.value)
		text := fmt.Sprint(url.Parse(fmt.Sprintf(c.format, c.value)))
		if got := redactor.Redact(text); !strings.Contains(text, "hunter2") || strings.Contains(got, "hunter2") {
			t.Errorf("%s became %s", text, got)
		}
	}
}
