package resource

import (
	"encoding/json"
	"testing"

	"freehold.dev/freehold/api/meta"
)

func TestMergeSpec(t *testing.T) {
	rules := &meta.ManifestRules{LocalFields: []string{"n"}, SensitiveFields: []string{"a.url"}, Resets: map[string]any{"a.mode": "on"}}
	for name, c := range map[string]struct {
		spec, current, want string
		previous            []string
	}{
		"counter is kept":      {spec: `{}`, current: `{"n":2,"other":1}`, want: `{"n":2}`},
		"counter is set":       {spec: `{"n":3}`, current: `{"n":2}`, want: `{"n":3}`},
		"placeholder":          {spec: `{"a":{"url":"[redacted]"}}`, current: `{"a":{"url":"x"}}`, want: `{"a":{"url":"x"}}`},
		"field was removed":    {spec: `{}`, previous: []string{"a.mode"}, want: `{"a":{"mode":"on"}}`},
		"field was never set":  {spec: `{}`, current: `{"a":{"mode":"off"}}`, want: `{}`},
		"wrong types are left": {spec: `{"a":[],"n":{}}`, current: `{"n":2}`, previous: []string{"a.mode"}, want: `{"a":[],"n":{}}`},
	} {
		spec := parseSpec([]byte(c.spec))
		mergeSpec(rules, spec, parseSpec([]byte(c.current)), c.previous)
		if got, _ := json.Marshal(spec); string(got) != c.want {
			t.Errorf("%s: got %s, want %s", name, got, c.want)
		}
	}
}

func TestSeemsSecret(t *testing.T) {
	for text, want := range map[string]bool{
		"auth: {username: a, password: b}":            true,
		"- {op: add, path: /cluster/token, value: b}": true,
		"echo root:b | chpasswd":                      true,
		"TS_AUTHKEY=b":                                true,
		"-----BEGIN OPENSSH PRIVATE KEY-----":         true,
		"env: {WIFI_PSK: b}":                          true,
		"LICENSE_KEY=b":                               true,
		"curl -s -u a:b https://example.com":          true,
		"usermod -p '$6$saltsalt$b' root":             true,
		"write_files: [{encoding: b64, content: Yg}]": true,
		"dsn: a:b@tcp(db)/x":                          true,
		"cd $PWD; docker run -u 1:1 bypass:1":         false,
		"kind: Secret":                                true,
		"dsn: postgres://a:b@db/x":                    true,
		"https://example.com/disk?sig=b":              true,
		"https://example.com/disk":                    false,
		"password: ${secret:db}":                      false,
		"dsn: postgres://a:${secret:db|url}@db/x":     false,
		"lock_passwd: true":                           false,
		"taints: [{key: gpu}]":                        false,
		"ssh_authorized_keys: [ssh-ed25519 AAAA]":     false,
	} {
		if got := SeemsSecret(text); got != want {
			t.Errorf("SeemsSecret(%q) = %t, want %t", text, got, want)
		}
	}
}
