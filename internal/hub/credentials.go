package hub

import (
	"regexp"
	"slices"
	"strings"

	"go.yaml.in/yaml/v4"
)

// credentialName matches the end of the name of a field, header, variable or flag that holds a credential. It
// covers the fields that Bento marks as secret, which do not include headers, URLs and data sources.
const credentialName = `(password|passwd|passphrase|(\b|_)(pass|pwd|psk)|secret|token|jwt|nkey(_seed)?|authorization|cookie|connection_string|` +
	`(private|secret|api|access|account|auth|license)[_-]?key)`

var (
	credentialField = regexp.MustCompile(`(?i)^[\w.-]*` + credentialName + `$`)
	// computedValue matches a secret, an interpolation, or a variable without a default.
	computedValue = regexp.MustCompile(`\$\{(secret:[^}]*|![^}]*|[\w.]+:?)\}`)
	// noCredential matches what may remain of a field without its computed values.
	noCredential       = regexp.MustCompile(`(?i)^\s*(bearer|basic|token|apikey|true|false|null|~)?\s*$`)
	embeddedCredential = regexp.MustCompile(`(?i)` + strings.Join([]string{
		`PRIVATE KEY-----`,
		`LS0tLS1CRUdJTiB(QUklW|SU0Eg|FQyB|FRDI1|PUEVO)`, // a private key in base64
		`\bcurl\b.* (-u|--user)[ =,]*[^\s:]+:[^\s"'$\]]`,
		`#[ -]*[\w.-]*` + credentialName + `: *["']?[^\s"']`,           // a field that is commented out
		`://[^/@\s:]*:[^/@\s]+@`,                                       // a URL with a password
		`(https?|nats)://[^/@\s:]+@`,                                   // a URL with a token
		`:[^\s:]+@(tcp|unix)\(`,                                        // a MySQL data source
		`(` + credentialName + `|[?&](sig|key)|signature)=[^\s&;"'$=]`, // a query, a data source or a flag
		credentialName + `"?\s*=\s*["'][^\s"'$]+["']`,                  // an assignment in Bloblang or a script
		credentialName + `": *"[^\s"$]+"`,                              // JSON
		`--[\w-]*` + credentialName + ` +\w`,
		`(bearer|authorization: basic) +[\w.+/-]{8}`,
	}, "|"))
)

// HasLiteralCredential reports whether a stream or node configuration spells out a credential instead of
// referring to a secret. It goes by the names of fields and the shapes of values, so it can miss one.
func HasLiteralCredential(content string) bool {
	var document yaml.Node
	if err := yaml.Unmarshal([]byte(content), &document); err != nil {
		return true // it cannot be judged
	}
	return embeddedCredential.MatchString(computedValue.ReplaceAllString(content, "")) || setsCredential(&document)
}

// setsCredential reports whether a field or flag in n has the name of a credential and a literal value.
func setsCredential(n *yaml.Node) bool {
	for i := 0; i+1 < len(n.Content); i++ {
		name, value := n.Content[i].Value, n.Content[i+1]
		isKey := n.Kind == yaml.MappingNode && i%2 == 0
		isFlag := n.Kind == yaml.SequenceNode && strings.HasPrefix(name, "-")
		if (isKey || isFlag) && credentialField.MatchString(name) && isLiteral(value) {
			return true
		}
	}
	return slices.ContainsFunc(n.Content, setsCredential)
}

func isLiteral(n *yaml.Node) bool {
	if n.Alias != nil {
		n = n.Alias
	}
	return !noCredential.MatchString(computedValue.ReplaceAllString(n.Value, ""))
}
