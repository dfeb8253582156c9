package bento

import (
	"regexp"
	"strings"
)

// position is the syntactic context of a point in a value.
type position int

const (
	inPlainText    position = iota // in a field that is not Bloblang
	inTemplateText                 // in an interpolated field, outside ${! }
	inCode
	inString
	inRawString
	inComment
)

// lexer follows the Bloblang in a value, far enough to tell how to escape an inserted text.
type lexer struct {
	at position
	// braces is the nesting within ${! }. It is 0 in a field that is entirely Bloblang.
	braces int
	// secrets and variables hold the arguments of secret() and env(). An argument that is not a
	// string literal is "".
	secrets, variables []string
}

func newLexer(f *field) *lexer {
	switch {
	case f.Bloblang, f.Name == "functions":
		// The template processor's functions are Bloblang, although its schema does not say so.
		return &lexer{at: inCode}
	case f.Interpolated:
		return &lexer{at: inTemplateText}
	}
	return &lexer{}
}

var (
	identifier   = regexp.MustCompile(`^[.$@]?\w+`)
	nameArgument = regexp.MustCompile(`^\(\s*(?:name:\s*)?"([\w.-]+)"\s*[,)]`)
)

// scan advances over s.
func (l *lexer) scan(s string) {
	for s != "" && l.at != inPlainText {
		s = s[min(len(s), l.step(s)):]
	}
}

// step consumes a token and returns its length.
func (l *lexer) step(s string) int {
	switch {
	case l.at == inCode:
		return l.code(s)
	case l.at == inTemplateText && strings.HasPrefix(s, "${!"):
		l.at, l.braces = inCode, 1
		return 3
	case l.at == inString && s[0] == '\\':
		return 2
	case l.at == inRawString && strings.HasPrefix(s, `"""`):
		l.at = inCode
		return 3
	case (l.at == inString && s[0] == '"') || (l.at == inComment && s[0] == '\n'):
		l.at = inCode
	}
	return 1
}

func (l *lexer) code(s string) int {
	switch {
	case strings.HasPrefix(s, `"""`):
		l.at = inRawString
		return 3
	case s[0] == '"':
		l.at = inString
	case s[0] == '#':
		l.at = inComment
	case s[0] == '{' && l.braces > 0:
		l.braces++
	case s[0] == '}' && l.braces > 0:
		l.braces--
		if l.braces == 0 {
			l.at = inTemplateText
		}
	}
	word := identifier.FindString(s)
	if rest := s[len(word):]; (word == "secret" || word == "env") && strings.HasPrefix(rest, "(") {
		var name string
		if m := nameArgument.FindStringSubmatch(rest); m != nil {
			name = m[1]
		}
		if word == "secret" {
			l.secrets = append(l.secrets, name)
		} else {
			l.variables = append(l.variables, name)
		}
	}
	return max(1, len(word))
}
