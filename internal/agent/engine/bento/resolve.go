package bento

import (
	"cmp"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/agent/engine"
	"freehold.dev/freehold/internal/agent/secrets"
)

const (
	// maxSubstituted limits the bytes that references add to a config.
	maxSubstituted = 8 << 20
	// maxResolved limits a config after it is encoded again, which escapes those bytes.
	maxResolved = 16 << 20
)

// resolver substitutes the variables and secrets of a node.
type resolver struct {
	secret   func(name string) (string, error)
	variable func(name string) (string, bool)

	job     job
	missing []string
	size    int
	// err is the first failure other than a missing variable.
	err error
}

// resolve returns the job for content, which must have passed the lint.
func resolve(content string, secret func(string) (string, error), variable func(string) (string, bool)) (job, error) {
	root, lints := parse(content)
	if len(lints) > 0 {
		return job{}, engine.InvalidConfig("%s", lints[0].Message)
	}
	r := &resolver{secret: secret, variable: variable, job: job{NamedSecrets: map[string][]byte{}, Variables: map[string]string{}}}
	p := load(root, r.substitute)
	if len(r.missing) > 0 {
		slices.Sort(r.missing)
		return job{}, engine.Errorf(hubv1.ClassPermanent, hubv1.CodeVariableMissing,
			"no value for ${%s} on this node: set it with 'freehold set variable', or give it a default, as in ${%s:default}",
			strings.Join(slices.Compact(r.missing), "}, ${"), r.missing[0])
	}
	p.defaultWriteConcerns()
	labels := p.resourceLabels()
	for _, v := range p.values {
		if len(v.variables)+len(v.secrets) > 0 {
			r.reject(v, v.check(labels))
		}
	}
	if r.err != nil {
		return job{}, r.err
	}
	r.job.Config = encode(root).out.String()
	if len(r.job.Config) > maxResolved {
		return job{}, engine.InvalidConfig("config exceeds %d MiB after substituting variables and secrets", maxResolved>>20)
	}
	r.job.mayRunCommands = slices.ContainsFunc(p.components, (*instance).mayRunCommands)
	r.job.Server, r.job.Grace = p.server, engine.StopGrace
	if d, _ := time.ParseDuration(text(root, "shutdown_timeout")); d > 0 {
		r.job.Grace = d
	}
	return r.job, nil
}

// reject records that v is unusable, unless err is nil. It reports the value as missing, so that
// the agent tries again when the variable or secret changes.
func (r *resolver) reject(v *value, err error) {
	if err == nil || r.err != nil {
		return
	}
	where := fmt.Sprintf("line %d: %s: %v", v.node.Line, v.name(), err)
	if len(v.variables) > 0 {
		r.err = engine.Errorf(hubv1.ClassPermanent, hubv1.CodeVariableMissing,
			"no usable value for ${%s} on this node: %s", strings.Join(v.variables, "}, ${"), where)
	} else {
		r.err = engine.Errorf(hubv1.ClassTransient, hubv1.CodeSecretMissing, "no usable value for %s on this node: %s", strings.Join(v.secrets, ", "), where)
	}
}

func (r *resolver) substitute(_ *pipeline, v *value) {
	isCollection := v.field.Kind == "array" || v.field.Kind == "map"
	expanded, l := expand(v, func(u use) (string, bool) {
		s, ok := r.get(v, u)
		r.size += len(s)
		if r.size > maxSubstituted {
			r.err = cmp.Or[error](r.err, engine.InvalidConfig("variables and secrets expand to more than %d MiB", maxSubstituted>>20))
			return "", true
		}
		if isCollection {
			return s, ok // escaped below, after it is parsed
		}
		s, err := escape(s, u)
		r.reject(v, err)
		return s, ok
	})
	if reference.MatchString(v.node.Value) {
		r.reject(v, v.assign(expanded))
	}
	for i, item := range v.node.Content {
		isValue := v.field.Kind == "array" || i%2 == 1 // a map alternates keys and values
		substituted := len(v.variables)+len(v.secrets) > 0
		if v.field.Interpolated && isValue && substituted {
			item.Value, _ = escape(item.Value, use{at: inTemplateText})
		}
	}
	for _, name := range l.secrets {
		if _, done := r.job.NamedSecrets[name]; !done {
			s, err := secrets.Expand("${secret:"+name+"}", r.secret)
			r.job.NamedSecrets[name] = []byte(s)
			r.err = cmp.Or(r.err, err)
		}
	}
	for _, name := range slices.DeleteFunc(l.variables, func(name string) bool { return name == "" }) {
		if s, ok := r.variable(name); ok {
			r.job.Variables[name] = s
		}
	}
}

// get returns the value of a reference, or false if its default applies.
func (r *resolver) get(v *value, u use) (string, bool) {
	if u.at == inComment {
		return "", true
	}
	if u.isSecret() {
		s, err := secrets.Expand(u.text, r.secret)
		v.secrets = append(v.secrets, u.text)
		r.err = cmp.Or(r.err, err)
		return s, true
	}
	s, ok := r.variable(u.name)
	if s == "" && u.hasDefault {
		return "", false
	}
	if !ok {
		r.missing = append(r.missing, u.name)
	}
	v.variables = append(v.variables, u.name)
	return s, true
}

// inert matches text that has only letters, digits, underscores, dots and hyphens.
var inert = regexp.MustCompile(`^[\w.-]*$`)

// escape returns s in a form that Bento reads as literal text at the position of u, or an error if it
// cannot. The exception is a variable in Bloblang outside of any string, which is inserted as code.
// The linter rejects secrets in Bloblang; checking them here is a second defense.
func escape(s string, u use) (string, error) {
	switch {
	case u.at == inTemplateText:
		return strings.ReplaceAll(s, "{!", `{${!"!"}`), nil
	case u.at == inString:
		quoted := strconv.Quote(s)
		return quoted[1 : len(quoted)-1], nil
	case (u.at == inRawString && endsRawString(s)) || (u.at == inCode && u.isSecret() && !inert.MatchString(s)):
		return "", errors.New(`the value would become Bloblang code: use secret("NAME") or env("NAME")`)
	}
	return s, nil
}

// endsRawString reports whether s, together with a quote next to it, could close a triple-quoted string.
func endsRawString(s string) bool {
	return strings.Contains(`"`+s+`"`, `"""`) || strings.HasSuffix(s, `"`)
}
