package support

import (
	"cmp"
	"encoding/base64"
	"maps"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"unicode/utf8"
)

// omitted replaces whatever a bundle leaves out.
const omitted = "[omitted]"

// Lengths of private values. Removing shorter ones from all text would leave it unreadable.
const (
	minCredential = 4  // a value that is labeled as a credential
	minValue      = 6  // the whole value of a field
	minPhrase     = 12 // any other part of a document
	maxPhrase     = 256
)

// filter decides what may be in a bundle. It first sees all objects, from which it learns names and
// private values, and only then judges text. It is not safe for concurrent use.
type filter struct {
	// names are the identifiers that the bundle has in the fields of objects.
	names map[string]bool
	// private holds values that users have supplied, and that the bundle omits.
	private map[string]bool
	// replacer overwrites the private values in a text with zero bytes.
	replacer func() *strings.Replacer
}

func newFilter() *filter {
	f := &filter{names: map[string]bool{}, private: map[string]bool{}}
	f.replacer = sync.OnceValue(func() *strings.Replacer {
		// One value can be a part of another, and earlier pairs take precedence.
		longestFirst := func(a, b string) int { return cmp.Compare(len(b), len(a)) }
		var pairs []string
		for _, value := range slices.SortedFunc(maps.Keys(f.private), longestFirst) {
			if !f.names[value] {
				pairs = append(pairs, value, strings.Repeat("\x00", len(value)))
			}
		}
		return strings.NewReplacer(pairs...)
	})
	return f
}

const (
	credentialName = `(?:pass(?:word|wd|phrase)?|pwd|psk|secret|token|credential|authorization|cookie|(?:[_-]|api|access|private)key)` +
		`(?:s|[_-]?(?:key|hash|data|value))?`
	// quotation matches text in quotes, which may be escaped. A truncated message can lack the closing one.
	quotation = `\\"(?:.*?\\"|.*)|"(?:[^"\\\n]|\\.)*"?|'[^'\n]*'?|` + "`[^`\n]*`?"
)

// In these patterns, group 1 is the part that may be secret.
var (
	labeledCredential = regexp.MustCompile(`(?i)(?:` + credentialName + `\\?["']? *(?:=>?|:) *(?:bearer |basic )?|--[\w-]*` + credentialName +
		` +|\bbearer +|\bkey=)(` + quotation + `|\S+)`)
	// credentialLine matches a line of YAML or of a diff, in which a value can have spaces without being quoted.
	credentialLine = regexp.MustCompile(`(?i)^[\s\d|+~>-]*[\w.-]*` + credentialName + `: +(.+)`)
	// userinfo matches USER:PASSWORD@, with or without a URL around it. Group 2 is the password.
	userinfo = regexp.MustCompile(`([^\s:/"']*:([^\s/]\S*)@)`)
	// urlWithUser has no host that is safe to keep, because both a password and a path can contain "@" and "/".
	urlWithUser = regexp.MustCompile(`\w://(\S*@[^\s"']*)`)
	urlPath     = regexp.MustCompile(`\w://(?:\[[\da-f:.]+\]|[\w.-]*)(?::\d+\b)?/?((?:[^\s"']*[^\s"':,.;)])?)`)
	// byteDump matches a key that was printed one byte at a time. An address has fewer parts.
	byteDump = regexp.MustCompile(`((?:\b(?:0?x)?[[:xdigit:]]{1,3}[ :,\\]{1,2}){11,}(?:0?x)?[[:xdigit:]]{1,3}\b)`)
	// quotedInput matches a quotation in a sentence, which is how errors repeat their input.
	quotedInput = regexp.MustCompile(`\w:? (` + quotation + `)`)
)

var (
	credentialHint = regexp.MustCompile(`(?i)pass|pw|secret|token|key|auth|cred|psk`)
	// harmlessQuote matches the quotations that are judged word by word: commands, URLs and the error codes of OAuth.
	harmlessQuote = regexp.MustCompile(`^(?:(?:freehold|freehold-agent|metald|journalctl|systemctl|kubectl|talosctl) |\w+://|(?:invalid|unauthorized)_\w+$)`)
	colorCode     = regexp.MustCompile(`\x1b\[[\d;]*m`)
	zeroBytes     = regexp.MustCompile(`\x00+`)
	// setting matches what precedes the value in a line of YAML, JSON or a shell script.
	setting = regexp.MustCompile(`^[\s-]*(?:export +)?(?:"?[\w./-]+"?(?::\s|=))?\s*`)

	wordPattern = regexp.MustCompile("[^\\x00\\s\"'`()\\[\\]{}<>,;:=\\\\|…→]+")
	// ordinaryRun matches a word, an identifier in camel case, an abbreviation or a number. It stops short
	// of 16 lowercase letters, which can be a bootstrap token or the app password of a mail account.
	ordinaryRun = regexp.MustCompile(`^(?:[a-z]{0,15}(?:[A-Z]{1,5}[a-z]{2,15}|No|Up|To|In|Is|At|On|Of|By)*(?:[A-Z]{1,4}s?|[KMGT]iB|IPv[46])?` +
		`|[A-Z]{1,12}|\d{1,12}%?|(?:\d{1,9}(?:[hms]|[mnµ]s|[KMGT]i?B))+|sha256|base64|oauth2)$`)
	// shortRun matches terms such as qcow2, x509 and v1, and parts of addresses.
	shortRun  = regexp.MustCompile(`^[A-Za-z0-9]{1,5}$`)
	camelHump = regexp.MustCompile(`[a-z][A-Z]|[A-Z]{2}[a-z]`)
	// unpronounced matches capitalized syllables that occur in keys but hardly in identifiers.
	unpronounced = regexp.MustCompile(`[A-Z][^aeiouyA-Z]{3,}(?:[A-Z]|$)|[A-Z]{2,}[a-z]{2,3}[A-Z]{2,}[a-z]`)
	stackFrame   = regexp.MustCompile(`^\t[\w./@!+-]+\.(?:go|s):\d+`)
)

// hide records the parts of a user's document that could be secrets, so that they are removed from any
// message that quotes them.
func (f *filter) hide(document string) {
	announced := false // whether the previous line was the label of a credential, as in "password: |" or "name: DB_PASSWORD"
	for line := range strings.Lines(document) {
		line = strings.TrimSpace(line)
		prefix := setting.FindString(line)
		value := line[len(prefix):]
		isCredential := announced || credentialHint.MatchString(prefix)
		if strings.Trim(value, "|>+-") == "" {
			announced = isCredential
		} else {
			announced = !strings.Contains(value, " ") && credentialHint.MatchString(value)
		}

		minimum := minPhrase
		if isCredential {
			minimum = minCredential
		}
		f.hideValue(value, minimum)
		for _, word := range wordPattern.FindAllString(value, -1) {
			f.hideValue(word, minimum)
			for part := range strings.FieldsFuncSeq(word, func(r rune) bool { return strings.ContainsRune("/?&#@", r) }) {
				f.hideValue(part, minPhrase)
			}
		}
		for _, match := range labeledCredential.FindAllStringSubmatch(line, -1) {
			f.hideValue(match[1], minCredential)
		}
		for _, match := range userinfo.FindAllStringSubmatch(line, -1) {
			f.hideValue(match[2], minCredential)
		}
	}
}

func (f *filter) hideValue(value string, minimum int) {
	value = strings.Trim(value, "\"',{}[] \t\r\n")
	isKeyword := value == "true" || value == "false" || value == "null" || value == "redacted"
	if len(value) < minimum || len(value) > maxPhrase || isKeyword {
		return
	}
	quoted := strconv.Quote(value)
	for _, form := range []string{value, quoted[1 : len(quoted)-1], base64.RawStdEncoding.EncodeToString([]byte(value))} {
		f.private[form] = true
	}
}

// text returns a message or a log without private values, labeled credentials, quoted input, and the
// paths and credentials of URLs. Of the rest, it keeps only known names and words that look ordinary,
// which also removes keys and tokens that the filter has never seen.
func (f *filter) text(text string) string {
	var b strings.Builder
	for line := range strings.Lines(text) {
		if frame := stackFrame.FindString(line); frame != "" {
			b.WriteString(frame + "\n")
			continue
		}
		b.WriteString(f.line(line))
	}
	return b.String()
}

// line overwrites what it omits with zero bytes. Each pattern sees the original, so that none can destroy
// the evidence for another: "password" and "https" can themselves be private values.
func (f *filter) line(line string) string {
	line = colorCode.ReplaceAllString(line, "")
	kept := []byte(line)
	for _, pattern := range []*regexp.Regexp{labeledCredential, credentialLine, userinfo, urlWithUser, urlPath, byteDump} {
		for _, match := range pattern.FindAllStringSubmatchIndex(line, -1) {
			clear(kept[match[2]:match[3]])
		}
	}
	for _, match := range quotedInput.FindAllStringSubmatchIndex(line, -1) {
		quote := strings.Trim(line[match[2]:match[3]], "\\\"'`")
		if quote != "" && !f.names[quote] && !harmlessQuote.MatchString(quote) {
			clear(kept[match[2]:match[3]])
		}
	}
	for _, match := range wordPattern.FindAllIndex(kept, -1) {
		if word := kept[match[0]:match[1]]; !f.isOrdinary(string(word)) {
			clear(word)
		}
	}
	for i, b := range []byte(f.replacer().Replace(line)) {
		if b == 0 {
			kept[i] = 0
		}
	}
	return string(zeroBytes.ReplaceAll(kept, []byte(omitted)))
}

// isOrdinary reports whether all of a word consists of names and ordinary runs of characters. It judges
// the word as a whole, because a key in base64 has short pieces between its slashes.
func (f *filter) isOrdinary(word string) bool {
	const maxShortRuns, maxCamelRuns = 2, 1
	shortRuns, camelRuns := 0, 0
	for segment := range strings.SplitSeq(strings.TrimRight(word, ".?!"), "/") {
		if f.names[segment] {
			continue
		}
		for run := range strings.FieldsFuncSeq(segment, func(r rune) bool { return strings.ContainsRune("._+*-", r) }) {
			if camelHump.MatchString(run) {
				camelRuns++
			}
			switch {
			case camelRuns > maxCamelRuns:
				return false
			case ordinaryRun.MatchString(run) && !unpronounced.MatchString(run):
			case shortRun.MatchString(run) && shortRuns < maxShortRuns:
				shortRuns++
			default:
				return false
			}
		}
	}
	return true
}

// decodeText returns the text that value encodes in base64, if it does.
func decodeText(value string) (text string, ok bool) {
	decoded, err := base64.StdEncoding.DecodeString(value)
	return string(decoded), err == nil && len(decoded) > 0 && utf8.Valid(decoded)
}
