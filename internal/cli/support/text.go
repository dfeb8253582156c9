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
	private  map[string]bool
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
				pairs = append(pairs, value, omitted)
			}
		}
		return strings.NewReplacer(pairs...)
	})
	return f
}

const credentialName = `(?:pass(?:word|wd|phrase)?|pwd|secret|token|credentials?|authorization|(?:[_-]|api|access|private)key)`

var (
	// labeledCredential matches a label (group 1) and its value (group 2).
	labeledCredential = regexp.MustCompile(`(?i)(` + credentialName + `\\?["']?(?:=|: *)(?:bearer |basic )?|--[\w-]*` + credentialName +
		` +|\bbearer +|\bkey=)("[^"]*"|'[^']*'|\S+)`)
	credentialHint = regexp.MustCompile(`(?i)pass|pw|secret|token|key|auth|cred|psk`)
	// userinfo matches USER:PASSWORD@, with or without a URL around it. Group 1 is the password.
	userinfo = regexp.MustCompile(`[^\s:/"']*:([^\s/]\S*)@`)
	// urlPattern matches a URL, whose scheme and host are groups 1 and 2. Group 3 is the rest.
	urlPattern = regexp.MustCompile(`(\w+://)(?:\S*@)?([^\s/?#"']*)([^\s"']*)`)
	// setting matches what precedes the value in a line of YAML, JSON or a shell script.
	setting = regexp.MustCompile(`^[\s-]*(?:export +)?(?:"?[\w./-]+"?(?::\s|=))?\s*`)

	wordPattern = regexp.MustCompile("[^\\s\"'`()\\[\\]{}<>,;:=\\\\|…→]+")
	// ordinaryRun matches a word, an identifier in camel case, an abbreviation or a number.
	ordinaryRun = regexp.MustCompile(`^(?:[a-z]{0,16}(?:[A-Z]{1,5}[a-z]{2,15}|No|Up|To|In|Is|At|On|Of|By)*(?:[A-Z]{1,4}s?|[KMGT]iB|IPv[46])?` +
		`|[A-Z]{1,12}|\d{1,12}%?|(?:\d{1,9}(?:[hms]|[mnµ]s|[KMGT]i?B))+|sha256)$`)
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
	for line := range strings.Lines(document) {
		line = strings.TrimSpace(line)
		prefix := setting.FindString(line)
		minimum := minPhrase
		if credentialHint.MatchString(prefix) {
			minimum = minCredential
		}
		f.hideValue(line[len(prefix):], minimum)
		for _, word := range wordPattern.FindAllString(line[len(prefix):], -1) {
			f.hideValue(word, minPhrase)
			for part := range strings.FieldsFuncSeq(word, func(r rune) bool { return strings.ContainsRune("/?&#@", r) }) {
				f.hideValue(part, minPhrase)
			}
		}
		for _, match := range labeledCredential.FindAllStringSubmatch(line, -1) {
			f.hideValue(match[2], minCredential)
		}
		for _, match := range userinfo.FindAllStringSubmatch(line, -1) {
			f.hideValue(match[1], minCredential)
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

// text returns a message or a log without private values, labeled credentials and the paths and
// credentials of URLs. Of the rest, it keeps only known names and words that look ordinary, which
// also removes keys and tokens that the filter has never seen, in any encoding.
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

func (f *filter) line(line string) string {
	line = f.replacer().Replace(line)
	line = urlPattern.ReplaceAllStringFunc(line, func(url string) string {
		parts := urlPattern.FindStringSubmatch(url)
		if len(parts[3]) > len("/") {
			return parts[1] + parts[2] + "/" + omitted
		}
		return parts[1] + parts[2] + parts[3]
	})
	line = userinfo.ReplaceAllString(line, omitted+" at ")
	line = labeledCredential.ReplaceAllString(line, "${1}"+omitted)
	return wordPattern.ReplaceAllStringFunc(line, func(word string) string {
		if f.isOrdinary(word) {
			return word
		}
		return omitted
	})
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
