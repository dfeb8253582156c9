package rest

import (
	"bytes"
	"cmp"
	"encoding"
	"encoding/json"
	"encoding/json/jsontext"
	"errors"
	"fmt"
	"io"
	"maps"
	"reflect"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"
	"unicode/utf8"

	"k8s.io/apimachinery/pkg/util/validation/field"

	"freehold.dev/freehold/internal/kernel/spelling"
)

const (
	maxDepth      = 64     // of nested objects and arrays
	maxItems      = 10_000 // in one object or array
	maxCauses     = 64     // in one response
	maxNameLength = 80     // of a name that is echoed in an error
)

// Decoder decodes JSON into values of type T strictly. It is safe for concurrent use.
type Decoder[T any] struct{ schema *bodySchema }

// NewDecoder returns a decoder for T. It panics if T cannot be decoded from JSON.
func NewDecoder[T any]() *Decoder[T] {
	return &Decoder[T]{newBodySchema(reflect.TypeFor[T](), map[reflect.Type]*bodySchema{})}
}

// Decode decodes exactly one JSON value. The error is a [*Problem] that gives the path of every
// unknown, duplicate or mistyped field, and of every missing or null field tagged required:"true".
func (d *Decoder[T]) Decode(data []byte, v *T) error {
	if err := d.schema.validate(data); err != nil {
		return err
	}
	if err := json.Unmarshal(data, v); err != nil {
		return BadRequest("decode request body: %s", err)
	}
	return nil
}

// bodySchema describes the JSON that a Go type accepts. It exists because encoding/json stops at
// the first type error, omits indexes and keys from its path, and ignores case and duplicates.
type bodySchema struct {
	typ reflect.Type
	// kind is the expected kind of value, or 0 for any; want describes it in errors.
	kind jsontext.Kind
	want string
	// elem describes the elements of a map, slice, array or arbitrary value.
	elem     *bodySchema
	fields   map[string]*bodySchema
	required []string
}

// rawSchema accepts any JSON without duplicate names.
var rawSchema = newBodySchema(reflect.TypeFor[json.RawMessage](), map[reflect.Type]*bodySchema{})

func newBodySchema(t reflect.Type, seen map[reflect.Type]*bodySchema) *bodySchema {
	t = deref(t)
	if seen[t] != nil {
		return seen[t]
	}
	s := &bodySchema{typ: t}
	seen[t] = s
	switch zero, kind := reflect.Zero(t), t.Kind(); {
	case t == reflect.TypeFor[json.RawMessage]() || (kind == reflect.Interface && t.NumMethod() == 0):
		s.elem = s // any JSON value, whose elements may again be anything
	case t == reflect.TypeFor[time.Time]():
		s.kind, s.want = '"', "an RFC 3339 time"
	case reflect.PointerTo(t).Implements(reflect.TypeFor[json.Unmarshaler]()):
		// The type decides what it accepts.
	case reflect.PointerTo(t).Implements(reflect.TypeFor[encoding.TextUnmarshaler]()):
		s.kind, s.want = '"', "a string"
	case zero.CanFloat(), t == reflect.TypeFor[json.Number]():
		s.kind, s.want = '0', "a number"
	case isInteger(t):
		s.kind, s.want = '0', "an integer"
	case kind == reflect.String:
		s.kind, s.want = '"', "a string"
	case kind == reflect.Bool:
		s.kind, s.want = 't', "true or false"
	case kind == reflect.Slice && t.Elem().Kind() == reflect.Uint8:
		s.kind, s.want = '"', "a base64 string"
	case kind == reflect.Slice, kind == reflect.Array:
		s.kind, s.want = '[', "a list"
		s.elem = newBodySchema(t.Elem(), seen)
	case kind == reflect.Map && t.Key().Kind() == reflect.String:
		s.kind = '{'
		s.want = "an object"
		s.elem = newBodySchema(t.Elem(), seen)
	case kind == reflect.Struct:
		s.kind, s.want = '{', "an object"
		s.fields = map[string]*bodySchema{}
		s.addFields(seen)
	default:
		panic(fmt.Sprintf("rest: %s cannot be decoded from JSON", t))
	}
	return s
}

// addFields visits embedded structs breadth first, so that outer fields hide promoted ones.
func (s *bodySchema) addFields(seen map[reflect.Type]*bodySchema) {
	for queue := []reflect.Type{s.typ}; len(queue) > 0; queue = queue[1:] {
		for f := range queue[0].Fields() {
			tag := strings.Split(f.Tag.Get("json"), ",")
			switch name := cmp.Or(tag[0], f.Name); {
			case f.Anonymous && tag[0] == "" && deref(f.Type).Kind() == reflect.Struct:
				queue = append(queue, deref(f.Type))
			case slices.Contains(tag[1:], "string"):
				panic(fmt.Sprintf("rest: %s.%s: the JSON option \"string\" is not supported", s.typ, f.Name))
			case f.IsExported() && name != "-" && s.fields[name] == nil:
				s.fields[name] = newBodySchema(f.Type, seen)
				if f.Tag.Get("required") == "true" {
					s.required = append(s.required, name)
				}
			}
		}
	}
	slices.Sort(s.required)
}

func isInteger(t reflect.Type) bool {
	zero := reflect.Zero(t)
	return zero.CanInt() || zero.CanUint()
}

func deref(t reflect.Type) reflect.Type {
	for t.Kind() == reflect.Pointer {
		t = t.Elem()
	}
	return t
}

// validate returns a *Problem unless data is exactly one JSON value that matches s.
func (s *bodySchema) validate(data []byte) error {
	if len(bytes.TrimSpace(data)) == 0 {
		return BadRequest("request body is empty; send a JSON object")
	}
	v := &validator{data: data, dec: jsontext.NewDecoder(bytes.NewBuffer(data), jsontext.AllowDuplicateNames(true))}
	null := v.dec.PeekKind() == 'n'
	if err := v.value(s, nil); err != nil {
		return v.syntaxProblem(err)
	}
	if _, err := v.dec.ReadToken(); !errors.Is(err, io.EOF) {
		return v.syntaxProblem(errors.New("unexpected data after the JSON value"))
	}
	acceptsAnyJSON := s.elem == s
	if null && !acceptsAnyJSON {
		return BadRequest("request body must be %s, not null", cmp.Or(s.want, "a value"))
	}
	if len(v.causes) > 0 {
		return Invalid(v.causes...)
	}
	return nil
}

// validator collects field errors in causes. Its methods return only syntax errors.
type validator struct {
	data   []byte
	dec    *jsontext.Decoder
	causes []Cause
}

func (v *validator) syntaxProblem(err error) *Problem {
	offset := v.dec.InputOffset()
	if e, ok := errors.AsType[*jsontext.SyntacticError](err); ok {
		offset, err = e.ByteOffset, e.Err
	}
	before := v.data[:min(int(offset), len(v.data))]
	line := 1 + bytes.Count(before, []byte("\n"))
	lineStart := bytes.LastIndexByte(before, '\n') + 1
	column := 1 + utf8.RuneCount(before[lineStart:])
	return BadRequest("request body is not valid JSON: line %d, column %d: %v", line, column, err)
}

func (v *validator) errorf(path *field.Path, format string, args ...any) {
	if len(v.causes) == maxCauses {
		return
	}
	cause := Cause{Message: fmt.Sprintf(format, args...)}
	if path != nil {
		cause.Field = path.String()
	}
	v.causes = append(v.causes, cause)
}

var kindNames = map[jsontext.Kind]string{'{': "an object", '[': "a list", '"': "a string", '0': "a number", 't': "a boolean"}

func (v *validator) value(s *bodySchema, path *field.Path) error {
	start := v.dec.InputOffset()
	token, err := v.dec.ReadToken()
	if err != nil {
		return err
	}
	if v.dec.StackDepth() > maxDepth {
		return fmt.Errorf("nested deeper than %d levels", maxDepth)
	}
	kind := token.Kind()
	if kind == 'f' {
		kind = 't' // a bodySchema uses 't' for both true and false
	}
	if s.kind != 0 && kind != s.kind && kind != 'n' {
		v.errorf(path, "must be %s, not %s", s.want, kindNames[kind])
		s = rawSchema
	}
	leaf := s.elem == nil && s.fields == nil
	switch kind {
	case '{':
		err = v.object(s, path)
	case '[':
		err = v.array(s, path)
	default:
		leaf = true
	}
	if err == nil && leaf && s.typ != rawSchema.typ && s.typ != reflect.TypeFor[string]() {
		// start is the end of the previous token, so a separator may precede the value.
		raw := bytes.TrimLeft(v.data[start:v.dec.InputOffset()], ",: \t\r\n")
		v.leaf(s, path, raw)
	}
	return err
}

// leaf lets encoding/json check a scalar, or a value whose type unmarshals itself.
func (v *validator) leaf(s *bodySchema, path *field.Path, raw []byte) {
	switch err := json.Unmarshal(raw, reflect.New(s.typ).Interface()); {
	case err == nil:
	case isInteger(s.typ) && s.kind == '0' && bytes.ContainsAny(raw, ".eE"):
		v.errorf(path, "must be an integer, not a fraction")
	case s.kind == '0':
		v.errorf(path, "is out of range")
	default:
		v.errorf(path, "%.200s", err)
	}
}

func (v *validator) array(s *bodySchema, path *field.Path) error {
	for i := 0; v.dec.PeekKind() != ']'; i++ {
		if i == maxItems {
			v.errorf(path, "must have at most %d items", i)
		}
		if s.typ.Kind() == reflect.Array && i == s.typ.Len() {
			v.errorf(path.Index(i), "must have at most %d items", i)
		}
		if err := v.value(cmp.Or(s.elem, rawSchema), path.Index(i)); err != nil {
			return err
		}
	}
	_, err := v.dec.ReadToken()
	return err
}

func (v *validator) object(s *bodySchema, path *field.Path) error {
	seen := map[string]bool{}
	for v.dec.PeekKind() != '}' {
		token, err := v.dec.ReadToken()
		if err != nil {
			return err
		}
		name := token.String()
		child := s.childPath(path, name)
		switch {
		case len(seen) == maxItems:
			return fmt.Errorf("an object has more than %d fields", maxItems)
		case len(v.causes) == maxCauses:
			// No more errors can be reported, so skip the remaining checks.
		case s.fields != nil && s.fields[name] == nil:
			v.errorf(child, "unknown field%s", s.suggest(name))
		case seen[name]:
			v.errorf(child, "duplicate field")
		case slices.Contains(s.required, name) && v.dec.PeekKind() == 'n':
			v.errorf(child, "is required")
		}
		seen[name] = true
		if err := v.value(cmp.Or(s.fields[name], s.elem, rawSchema), child); err != nil {
			return err
		}
	}
	for _, name := range s.required {
		if !seen[name] {
			v.errorf(path.Child(name), "is required")
		}
	}
	_, err := v.dec.ReadToken()
	return err
}

var plainName = regexp.MustCompile(`^[\w-]+$`)

// childPath renders a field as "spec.size", and a map key or an unusual name as "labels[a/b]".
func (s *bodySchema) childPath(path *field.Path, name string) *field.Path {
	if len(name) > maxNameLength {
		name = strings.ToValidUTF8(name[:maxNameLength], "") + "…"
	}
	if s.fields[name] != nil {
		return path.Child(name)
	}
	if s.typ.Kind() != reflect.Map && plainName.MatchString(name) {
		return path.Child(name)
	}
	quoted := strconv.Quote(name)
	needsEscaping := len(quoted) != len(name)+2 // Quote added more than the two quotation marks
	if name == "" || needsEscaping {
		name = quoted
	}
	return path.Key(name)
}

// suggest returns a "did you mean" hint for a misspelled field name, or "".
func (s *bodySchema) suggest(unknown string) string {
	name := spelling.Closest(unknown, slices.Sorted(maps.Keys(s.fields)), min(2, 1+len(unknown)/4))
	if name == "" {
		return ""
	}
	return fmt.Sprintf("; did you mean %q?", name)
}
