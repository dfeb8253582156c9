package hub

import "testing"

func TestHasLiteralCredential(t *testing.T) {
	for content, want := range map[string]bool{
		`sasl: [{password: 1234}]`:                         true,
		`{a: &p x, password: *p}`:                          true,
		`password: ${DB:fallback}`:                         true,
		`headers: {Authorization: Bearer x}`:               true,
		`dsn: postgres://a:b@db/x`:                         true,
		`dsn: host=db password=b`:                          true,
		`dsn: a:b@tcp(db)/x`:                               true,
		`url: https://a/b?api_key=c`:                       true,
		`key: -----BEGIN EC PRIVATE KEY-----`:              true,
		`command: curl -u a:b host`:                        true,
		`command: curl -u a:${secret:b} host`:              false,
		`pass: x`:                                          true,
		`bypass: x`:                                        false,
		`dsn: Uid=a;Pwd=x`:                                 true,
		`a: b # password: x`:                               true,
		`args: [--token, x]`:                               true,
		`env: {PGPASSWORD: x}`:                             true,
		`mapping: meta token = "x"`:                        true,
		`credentials: {secret: "${secret:s3}", token: ""}`: false,
		`Authorization: Bearer ${! secret("api") }`:        false,
		`dsn: postgres://a:${secret:db|url}@db/x`:          false,
		`dsn: host=db password=${DB} user=a`:               false,
		`mapping: root.token = secret("api")`:              false,
		`{key: a, routing_key: b, token_url: c}`:           false,
		`columns: [token, name]`:                           false,
		"":                                                 false,
	} {
		if got := HasLiteralCredential(content); got != want {
			t.Errorf("HasLiteralCredential(%q) = %t, want %t", content, got, want)
		}
	}
}
