package talos

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"io"
	"regexp"
	"slices"
	"strings"

	"github.com/siderolabs/talos/pkg/machinery/config"
	"github.com/siderolabs/talos/pkg/machinery/config/encoder"
	"go.yaml.in/yaml/v4"

	"freehold.dev/freehold/internal/kernel/yamlbudget"
)

// configRedactor replaces the secrets in a machine configuration: both the fields that Talos treats
// as secret and likely secrets added by patches.
type configRedactor struct {
	// placeholder returns the replacement for a secret.
	placeholder func(secret string) string
	// word, if set, is called instead of placeholder for values that may well be ordinary words.
	word func(value string) string
}

const (
	// minEmbedded is the length from which a secret is also recognized outside its field. Shorter
	// values occur by chance.
	minEmbedded = 8
	// minGuessed is that length for environment variables and files, which often hold ordinary words.
	minGuessed = 16
	// maxEmbedded limits how many values are searched for outside their fields. Only a configuration
	// with hundreds of secrets from patches reaches it, and the cluster's own secrets come first.
	maxEmbedded = 2000
)

// redact returns cfg as YAML without its secrets, which it finds by field and then by value.
func (r configRedactor) redact(cfg config.Provider) ([]byte, error) {
	docs, secrets, _, err := r.redactFields(cfg)
	if err != nil {
		return nil, err
	}
	values := encodings(secrets, minEmbedded)
	replacer := replacerOf(values[:min(len(values), maxEmbedded)], r.placeholder)
	var out bytes.Buffer
	e, _ := yaml.NewDumper(&out, yaml.WithV3Defaults(), yaml.WithIndent(4), yaml.WithLineWidth(-1)) // the options are valid
	for _, doc := range docs {
		eachScalar(doc, func(n *yaml.Node) {
			if text := replacer.Replace(n.Value); text != n.Value {
				n.SetString(text)
			}
		})
		if err := e.Dump(doc); err != nil {
			return nil, fmt.Errorf("encode redacted configuration: %w", err)
		}
	}
	err = e.Close()
	return out.Bytes(), err
}

// redactFields returns the documents of cfg with their secret fields replaced, and the secrets,
// starting with those of the cluster. words are the replaced values that may be ordinary words.
func (r configRedactor) redactFields(cfg config.Provider) (docs []*yaml.Node, secrets, words []string, err error) {
	plain, err := cfg.EncodeBytes(encoder.WithComments(encoder.CommentsDisabled))
	if err != nil {
		return nil, nil, nil, fmt.Errorf("encode machine configuration: %w", err)
	}
	known, err := cfg.RedactSecrets(redacted).EncodeBytes(encoder.WithComments(encoder.CommentsDisabled))
	if err != nil {
		return nil, nil, nil, fmt.Errorf("encode redacted configuration: %w", err)
	}
	recording := configRedactor{placeholder: func(secret string) string {
		secrets = append(secrets, secret)
		return r.placeholder(secret)
	}, word: func(value string) string {
		words = append(words, value)
		return r.placeholder(value)
	}}
	plainDocs := yaml.NewDecoder(bytes.NewReader(plain))
	knownDocs := yaml.NewDecoder(bytes.NewReader(known))
	for {
		var doc, hidden yaml.Node
		if err := plainDocs.Decode(&doc); errors.Is(err, io.EOF) {
			return docs, secrets, words, nil
		} else if err != nil {
			return nil, nil, nil, fmt.Errorf("decode machine configuration: %w", err)
		}
		if err := knownDocs.Decode(&hidden); err != nil {
			return nil, nil, nil, fmt.Errorf("decode redacted configuration: %w", err)
		}
		for _, pointer := range clusterSecrets {
			if n := lookup(&doc, splitPointer(pointer)); n != nil {
				secrets = slices.Insert(secrets, 0, n.Value)
			}
		}
		recording.walk(&doc, &hidden, "", "")
		docs = append(docs, &doc)
	}
}

// walk redacts n, the value at parentKey.key. known is the same node as redacted by Talos.
func (r configRedactor) walk(n, known *yaml.Node, parentKey, key string) {
	if isEnvironment(key) && n.Kind != yaml.ScalarNode {
		r.environment(n)
		return
	}
	if n.Kind == yaml.ScalarNode {
		r.scalar(n, known.Value, parentKey, key)
		return
	}
	for i, c := range n.Content {
		other := &yaml.Node{} // If the structures differ, treat everything as secret.
		if len(known.Content) == len(n.Content) {
			other = known.Content[i]
		}
		switch {
		case n.Kind != yaml.MappingNode:
			r.walk(c, other, parentKey, key)
		case i%2 == 1: // Keys and values alternate, so c is a value.
			r.walk(c, other, key, n.Content[i-1].Value)
		}
	}
}

func (r configRedactor) scalar(n *yaml.Node, known, parentKey, key string) {
	const schemeSeparator = "://"
	switch {
	case n.Value == "" || n.Tag == "!!null" || n.Tag == "!!bool":
	case key == "content": // A file may contain anything.
		n.SetString(r.guess(key, n.Value))
	case known != n.Value && !strings.Contains(known, schemeSeparator), // URLs are redacted partially, below.
		isSecret(key), parentKey == "clientIdentity" && key == "key",
		key == "contents" && containsSecret(n.Value),
		strings.Contains(n.Value, privateKey):
		n.SetString(r.placeholder(n.Value))
	case strings.Contains(n.Value, schemeSeparator):
		if text := r.redactURLs(n.Value); text != n.Value {
			n.SetString(text)
		}
	}
}

// guess returns the replacement for the value of a variable or file, which may or may not be secret.
func (r configRedactor) guess(name, value string) string {
	if r.word != nil && len(value) < minGuessed && !isSecret(name) {
		return r.word(value)
	}
	return r.placeholder(value)
}

// These match credentials embedded in URLs. Each has three groups: the text before the credential, the
// credential itself, and the text after it.
var (
	userInfo   = regexp.MustCompile(`(://)([^/@\s"']+)(@)`)
	queryToken = regexp.MustCompile(`(?i)([?&][\w%.-]*(?:token|secret|password|key|signature|sig|credential)=)([^&\s"']+)()`)
)

func (r configRedactor) redactURLs(text string) string {
	for _, pattern := range []*regexp.Regexp{userInfo, queryToken} {
		text = pattern.ReplaceAllStringFunc(text, func(found string) string {
			part := pattern.FindStringSubmatch(found)
			return part[1] + r.placeholder(part[2]) + part[3]
		})
	}
	return text
}

// isEnvironment reports whether key holds environment variables or headers, any of which may be
// secret.
func isEnvironment(key string) bool {
	return key == "env" || key == "environment" || key == "variables" || key == "extraManifestHeaders"
}

// environment redacts values but keeps names. n is a mapping, a list of NAME=VALUE strings or a
// list of name/value objects.
func (r configRedactor) environment(n *yaml.Node) {
	for i, c := range n.Content {
		isKey := n.Kind == yaml.MappingNode && i%2 == 0
		switch {
		case c.Kind == yaml.MappingNode:
			for j := 1; j < len(c.Content); j += 2 {
				if v := c.Content[j]; c.Content[j-1].Value == "value" && v.Value != "" {
					v.SetString(r.guess(cmp.Or(child(c, "name"), c).Value, v.Value))
				}
			}
		case c.Kind != yaml.ScalarNode || c.Value == "" || isKey:
		case n.Kind == yaml.MappingNode:
			c.SetString(r.guess(n.Content[i-1].Value, c.Value))
		default:
			if name, value, ok := strings.Cut(c.Value, "="); ok && value != "" {
				c.SetString(name + "=" + r.guess(name, value))
			} else if !ok {
				c.SetString(r.guess("", c.Value))
			}
		}
	}
}

const privateKey = "PRIVATE KEY-----"

// isSecret reports whether a field's name suggests a secret.
func isSecret(key string) bool {
	key = strings.ToLower(strings.ReplaceAll(strings.ReplaceAll(key, "-", ""), "_", ""))
	for _, end := range []string{"password", "token", "secret", "passphrase", "privatekey", "presharedkey", "secretkey", "apikey"} {
		if strings.HasSuffix(key, end) {
			return true
		}
	}
	return key == "auth"
}

// containsSecret reports whether manifests contain a Secret or a secret field, or cannot be parsed.
// The parsing budget is proportional to their length, which bounds the total work for many small ones.
func containsSecret(manifests string) bool {
	const baseBudget, budgetPerByte = 512, 32
	budget := yamlbudget.New(min(maxPatchSize, baseBudget+budgetPerByte*len(manifests)))
	docs, err := budget.Parse(manifests)
	return err != nil || slices.ContainsFunc(docs, func(doc *yaml.Node) bool { return nodeContainsSecret(doc, "") })
}

func nodeContainsSecret(n *yaml.Node, key string) bool {
	if n.Alias != nil {
		return nodeContainsSecret(n.Alias, key)
	}
	if n.Kind == yaml.ScalarNode {
		if n.Tag != "!!str" || n.Value == "" {
			return false
		}
		declaresSecret := key == "kind" && n.Value == "Secret"
		return declaresSecret || isSecret(key) || strings.Contains(n.Value, privateKey)
	}
	for i, c := range n.Content {
		below := key
		if n.Kind == yaml.MappingNode {
			if i%2 == 0 {
				continue
			}
			below = n.Content[i-1].Value
		}
		if nodeContainsSecret(c, below) {
			return true
		}
	}
	return false
}
