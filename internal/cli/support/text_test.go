package support

import (
	"encoding/base32"
	"encoding/base64"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"
)

func TestTextKeepsDiagnoses(t *testing.T) {
	f := newFilter()
	f.document(map[string]any{"metadata": map[string]any{"name": "a1b2c3d4-0000-4000-8000-000000000001"}})
	f.hide("machine:\n  network:\n    hostname: connection\n# the disk is full\nautomountServiceAccountToken: false\n")
	for _, text := range []string{
		`sync with 192.0.2.1:9000: dial tcp [fd00::1a2b]:9000: connect: connection refused; run "metald join" with a new token`,
		"machine prod/a1b2c3d4-0000-4000-8000-000000000001 has been NotReady for 10m30s (false), since 2027-01-05T06:03:25Z.",
		"x509: certificate has expired; open /var/lib/freehold/root.qcow2: 512MiB, 95% of spec.memoryMiB; status.meshIPv4",
		"Deployment kube-system/coredns: CrashLoopBackOff, ImagePullBackOff, APIUnreachable, v1.34.2, https://10.0.0.5:6443",
		`machine "a1b2c3d4-0000-4000-8000-000000000001": Get "https://[fd00::1]:6443": desc = "transport: it doesn't respond"`,
		`redeem the authorization code: oauth2: "unauthorized_client"`,
		`[talos] controller failed {"controller": "k8s.NodeApplyController", "error": "link 52:54:00:12:34:56 is down"}`,
		"\tfreehold.dev/freehold/internal/kernel/s3x9abc/store.go:112\n",
	} {
		if got := f.text(text); got != text {
			t.Errorf("got  %s\nwant %s", got, text)
		}
	}
}

func TestTextOmitsCredentials(t *testing.T) {
	f := newFilter()
	f.document(map[string]any{"spec": map[string]any{
		"userData":       "#cloud-config\nchpasswd:\n  password: sunshine\nruncmd:\n- mysql --password moonlight\n- curl ftp://ada:starlight@files\n",
		"userDataBase64": base64.StdEncoding.EncodeToString([]byte("token: daylight\n")),
		"value":          "open sesame",
	}})
	for text, want := range map[string]string{
		"cannot use sunshine, moonlight, starlight or daylight": "cannot use [omitted], [omitted], [omitted] or [omitted]",
		`invalid value "open sesame"`:                           `invalid value [omitted]`,
		"connect to postgres://ada:p/w@d@db:5432/main?x=y now":  "connect to postgres://[omitted] now",
		`Post "https://hooks.example.com/services/plain": EOF`:  `Post "https://hooks.example.com/[omitted]": EOF`,
		"open ada:letmein@tcp(db)":                              "open [omitted]tcp(db)",
		"user=admin  password=letmein (not shown again)":        "user=admin  password=[omitted] (not shown again)",
		`{"api_key": "let me in"}`:                              `{"api_key": [omitted]}`,
		"Authorization: Basic letmein":                          "Authorization: [omitted]",
		"exec --client-secret letmein --verbose":                "exec --client-secret [omitted] --verbose",
		"got hunter2 and Tr0ub4dor&3 and ab12-cd34-ef56-gh78":   "got [omitted] and [omitted] and [omitted]",
		"unknown b7e23ec2-9a1f-4c3d-8e5b-0f6a7d8c9e10":          "unknown [omitted]",
	} {
		if got := f.text(text); got != want {
			t.Errorf("%s\ngot  %s\nwant %s", text, got, want)
		}
	}
}

func TestTextOmitsSecretWords(t *testing.T) {
	for _, c := range []struct{ document, text string }{
		// A private value must not disguise a label or a URL.
		{"secretKeyRef:\n  key: password", "login with password=sunshine"},
		{"auth: https", "Post https://hooks.example.com/sunshine"},

		{"password: |\n  sunshine", "cannot use sunshine"},
		{"- name: DB_PASSWORD\n  value: sunshine", "cannot use sunshine"},
		{"chpasswd:\n  list: |\n    root:sunshine", "cannot use sunshine"},
		{"passphrase: sunshine and rain", "cannot use sunshine and\nrain"},

		// The filter has not seen these: they are earlier values, or the server is down.
		{"", `      + password = "sunshine"`},
		{"", "  password: rain and sunshine"},
		{"", `body {\"password\":\"rain and sunshine\"}`},
		{"", `body {"password":"rain \" and sunshine"}`},
		{"", `body {"password":"rain and sunshine…`},
		{"", "with secretKey=sunshine"},
		{"", "\x1b[36mpassword\x1b[0m=sunshine"},
		{"", `spec.value: Invalid value: "sunshine": must be a number`},
		{"", "cannot unmarshal !!str `sunshine...` into int"},
		{"", "Get https://example.com/rain@sunshine"},
		{"", "connect to postgres://ada:sunshine…"},
		{"", "token abcdef.sunshinesunshine is invalid"},
	} {
		f := newFilter()
		f.hide(c.document)
		if got := f.text(c.text); strings.Contains(got, "sunshine") {
			t.Errorf("after the document %q: %s", c.document, got)
		}
	}
}

func TestTextOmitsByteDumps(t *testing.T) {
	key := []byte("\x8f\x01\xfe\x90\x02\xa3\xb4\xc5\x16\x17\xf8\x99\xaa\xbb\x1c\xfd")
	for format, want := range map[string]string{"%v": "[[omitted]]", "% x": omitted, "%#v": "[]byte{[omitted]}", "%q": `"\[omitted]"`} {
		if got := newFilter().text(fmt.Sprintf(format, key)); got != want {
			t.Errorf("%s: got %s, want %s", format, got, want)
		}
	}
}

func TestLogAttributesAreNotTrusted(t *testing.T) {
	f := newFilter()
	f.document(map[string]any{"name": "ada"})
	got := string(f.processLog([]string{
		`{"msg":"login failed","user":"sunshine"}`,
		`{"msg":"logged in","user":"ada","vm":"deleted1a2b3c","key":"prod/web","status":200}`,
		`{"msg":"rejected","reason":"Xk29fQ7zLm04","Xk29fQ7zLm04":1,"body":{"name":"sunshine"},"bytes":[143,1]}`,
		`got Xk29fQ7zLm04`,
	}))
	for text, want := range map[string]bool{"sunshine": false, "Xk29": false, "143": false, "ada": true, "deleted1a2b3c": true, "prod/web": true, "200": true} {
		if strings.Contains(got, text) != want {
			t.Errorf("contains %q: want %t in\n%s", text, want, got)
		}
	}
}

func TestDocumentOmitsSchematic(t *testing.T) {
	id := strings.Repeat("37", 32)
	got, err := json.Marshal(newFilter().document(map[string]any{"status": map[string]any{
		"schematic": map[string]any{"id": id}, "install": map[string]any{"image": "example.com/installer/" + id + ":v1.12.0"},
	}}))
	if err != nil || strings.Contains(string(got), id) {
		t.Errorf("got %s, %v", got, err)
	}
}

// The filter cannot know the keys that the API never returns, so it must reject them by their shape.
func TestTextOmitsUnknownKeys(t *testing.T) {
	f, random := newFilter(), rand.NewChaCha8([32]byte{})
	for range 2000 {
		for _, size := range []int{16, 32} {
			key := make([]byte, size)
			_, _ = random.Read(key)
			for _, encode := range []func([]byte) string{
				hex.EncodeToString, base32.StdEncoding.EncodeToString, base64.StdEncoding.EncodeToString, base64.RawURLEncoding.EncodeToString,
			} {
				if got := f.text("got " + encode(key)); strings.TrimRight(got, "=") != "got "+omitted {
					t.Errorf("%s remains", got)
				}
			}
		}
	}
}

func TestLongLogLosesOnlyWholeLines(t *testing.T) {
	var log tailBuffer
	const line = "password: a value that must not lose its label\n"
	for range 10 * maxLogBytes / len(line) {
		_, _ = log.Write([]byte(line))
	}
	if got := log.String(); !strings.HasPrefix(got, line) || len(got) > maxLogBytes || len(got) < maxLogBytes/2 {
		t.Errorf("%d bytes remain, beginning with %.50q", len(got), got)
	}
}

func TestFileNameStaysInItsDirectory(t *testing.T) {
	if got := fileName("logs", ".log", "../../etc/x"); got != "logs/__.._etc_x.log" {
		t.Error(got)
	}
}

func TestProviderSchemaHidesOnlyDefaults(t *testing.T) {
	f := newFilter()
	f.document(json.RawMessage(`{"status": {
		"mappings": [{"tfType": "talos_machine_secrets"}],
		"configSchema": {
			"description": "Each boots with its configuration as user data.",
			"properties": {"network": {"description": "The availability zone", "default": "confidential"}}
		}
	}}`))
	got := f.text("talos_machine_secrets.cluster has a confidential configuration and no availability")
	if want := "talos_machine_secrets.cluster has a [omitted] configuration and no availability"; got != want {
		t.Errorf("got  %s\nwant %s", got, want)
	}
}
