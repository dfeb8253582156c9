package resource

import (
	"encoding/json"
	"fmt"
	"regexp"
	"strings"

	"freehold.dev/freehold/api/meta"
)

var (
	// harmlessSetting matches a setting whose value is a boolean or a reference to a variable or secret.
	harmlessSetting = regexp.MustCompile(`[\w-]+"?: *(true|false)\b|([\w-]+"?: *["']?)?\$\{(secret:)?[\w.|-]+\}`)
	credential      = regexp.MustCompile(`(?i)` + strings.Join([]string{
		`(password|passwd|passphrase|_pass|secret|token|credentials?|authorization)(\b|_)`,
		`(private|preshared|secret|api|access|auth)[ _-]?key\b`,
		`\bauth"?: *[^\s{]`,
		`key"?\s*[:=]\s*["']?[a-z0-9+/]{32}`,
		`LS0tLS1CRUdJTiB(QUklW|SU0Eg|FQyB|FRDI1|PUEVO)`, // a private key in base64
		`(\b|_)(psk|pwd|pw|pass)"?\s*[:=]`,
		`_key"?\s*[:=]`,
		`\bbearer +\S`,
		`\bcurl\b.* (-u|--user)[ =]?\S+:`,
		`\$(2[aby]|[156y]|apr1)\$\S{8}`,              // a password hash
		`encoding"?: *["']?(b64|base64|gz)|!!binary`, // content that cannot be judged
		`:[^\s:]+@tcp\(`,                             // a MySQL data source
		`://[^/@\s]+@`,
		`^https?://\S*\?`, // a URL that may be signed
	}, "|"))
)

// SeemsSecret reports whether free-form text, such as a patch, seems to contain a credential. It goes by
// the names of fields and the shapes of keys and URLs, so it can err in both directions.
func SeemsSecret(text string) bool {
	return credential.MatchString(harmlessSetting.ReplaceAllString(text, " "))
}

// needsRedaction reports whether to hide text, the value of a sensitive field with the given key.
func (k *Info) needsRedaction(key, text string) bool {
	if k.HasCredential != nil {
		return k.HasCredential(text)
	}
	opaque := text != "" && strings.HasSuffix(key, "Base64")
	return opaque || SeemsSecret(text)
}

// hideStoredCredentials removes from the step's result what an export would redact, except for the lines
// that the client has sent. Diffs end up in the logs of CI jobs and in pull requests.
func (st *step) hideStoredCredentials() (err error) {
	var sent json.RawMessage
	if st.item != nil {
		sent = st.item.Spec
	}
	k := st.kind.Describe()
	paths := k.Manifests.SensitiveFields
	for _, m := range []*meta.Manifest{st.result.Before, st.result.After} {
		if m == nil || len(paths) == 0 {
			continue
		}
		spec := parseSpec(m.Spec)
		for _, path := range paths {
			k.redactUnsent(spec, parseSpec(sent), path)
		}
		if m.Spec, err = json.Marshal(spec); err != nil {
			return fmt.Errorf("encode the spec of %s: %w", m.ObjectReference, err)
		}
	}
	return nil
}

// redactUnsent replaces the lines that sent lacks, in each field of spec at path that needs redaction.
func (k *Info) redactUnsent(spec, sent map[string]any, path string) {
	known := map[string]bool{"": true}
	meta.VisitField(sent, path, func(holder map[string]any, key string) {
		text, _ := holder[key].(string)
		for line := range strings.SplitSeq(text, "\n") {
			known[line] = true
		}
	})
	meta.VisitField(spec, path, func(holder map[string]any, key string) {
		text, _ := holder[key].(string)
		// A false alarm costs less here than in an export, which could not be applied.
		if !k.needsRedaction(key, text) && !SeemsSecret(text) {
			return
		}
		lines := strings.Split(text, "\n")
		for i, line := range lines {
			if !known[line] {
				lines[i] = meta.Redacted
			}
		}
		holder[key] = strings.Join(lines, "\n")
	})
}
