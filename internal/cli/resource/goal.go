package resource

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cli/cmdutil"
)

// stateFields are the fields of a status whose values are goals.
var stateFields = []string{"phase", "stage", "displayStage", "state", "convergence", "result"}

// parseGoal checks the syntax of a --for flag, and returns its canonical form.
func parseGoal(text string) (Goal, error) {
	switch strings.ToLower(text) {
	case "ready", "condition=ready", "condition=ready=true":
		return Ready, nil
	case "delete", "deleted":
		return Deleted, nil
	case "create", "created":
		return Created, nil
	}
	key, value, hasValue := strings.Cut(text, "=")
	switch {
	case strings.EqualFold(key, "jsonpath"):
		_, err := parseFieldGoal(value)
		return Goal("jsonpath=" + value), err
	case strings.EqualFold(key, "condition") && value != "":
		statuses := []string{string(meta.ConditionTrue), string(meta.ConditionFalse), string(meta.ConditionUnknown)}
		if _, status, ok := strings.Cut(value, "="); ok && !containsFold(statuses, status) {
			return "", fmt.Errorf("a condition is never %q; %s", status, suggest(status, statuses))
		}
		return Goal("condition=" + value), nil
	case hasValue || key == "":
		return "", errors.New("expected ready, create, delete, condition=TYPE, jsonpath={PATH}=VALUE or a state")
	}
	return Goal(text), nil
}

// fieldGoal is the goal that a field has a value or, if value is empty, that it is set.
type fieldGoal struct {
	path  *cmdutil.Path
	value string
	// zero is the value of the field while it is omitted, if it is a boolean or a number.
	zero string
}

// parseFieldGoal parses PATH or PATH=VALUE.
func parseFieldGoal(text string) (*fieldGoal, error) {
	expression, value, hasValue := cutOutsideBrackets(text)
	value = strings.Trim(value, `'"`)
	if hasValue && (value == "" || value[0] == '=') {
		return nil, errors.New("expected jsonpath={PATH} or jsonpath={PATH}=VALUE")
	}
	path, err := cmdutil.ParsePath(strings.Trim(expression, `'"`))
	if err != nil {
		return nil, err
	}
	return &fieldGoal{path: path, value: value}, nil
}

// cutOutsideBrackets cuts text at the first equals sign that is not part of a filter.
func cutOutsideBrackets(text string) (before, after string, found bool) {
	depth := 0
	for i, r := range text {
		switch {
		case r == '[':
			depth++
		case r == ']':
			depth--
		case r == '=' && depth == 0:
			return text[:i], text[i+1:], true
		}
	}
	return text, "", false
}

// bind adapts g to the schema of a kind. It returns an error if no object of the kind can reach g.
func (g *fieldGoal) bind(s *schema) error {
	field, err := s.follow(g.path.Steps)
	if err != nil || g.value == "" {
		return err
	}
	if field.Items != nil || len(field.Properties) > 0 {
		return fmt.Errorf("%s %w", g.path, cmdutil.ErrComposite)
	}
	switch field.typeName() {
	case "boolean":
		g.zero = "false"
	case "integer", "number":
		g.zero = "0"
		if _, err := strconv.ParseFloat(g.value, 64); err != nil {
			return fmt.Errorf("the value is a number, not %q", g.value)
		}
	}
	return field.checkValue(g.value)
}

func (g *fieldGoal) check(k *Kind, o *meta.Object) (met bool, reason string, err error) {
	if strings.HasPrefix(g.path.String(), ".status") && statusOf(o).ObservedGeneration < o.Metadata.Generation {
		return false, fmt.Sprintf("generation %d has not been observed", o.Metadata.Generation), nil
	}
	if g.path.String() == ".status.state" && reportIsStale(o) {
		return false, fmt.Sprintf("the node has not reported generation %d", o.Metadata.Generation), nil
	}
	document := unstructured(k.document(o))
	values := slices.DeleteFunc(g.path.Find(document), func(v any) bool { return prune(v) == nil })
	switch {
	case len(values) == 0:
		return g.value == g.zero && g.omittedFrom(document), g.path.String() + " is not set", nil
	case g.value == "":
		return true, "", nil
	case len(values) > 1:
		return false, "", fmt.Errorf("%s matches %d values; select one", g.path, len(values))
	case cmdutil.IsComposite(values[0]):
		return false, "", fmt.Errorf("%s %w", g.path, cmdutil.ErrComposite)
	}
	got := strings.TrimSpace(fmt.Sprint(values[0]))
	return got == g.value, g.path.String() + " is " + got, nil
}

// omittedFrom reports whether a missing field stands for its zero value, because the object that
// would hold it exists.
func (g *fieldGoal) omittedFrom(document any) bool {
	text := g.path.String()
	parent, err := cmdutil.ParsePath(text[:strings.LastIndex(text, ".")])
	return g.zero != "" && !strings.HasSuffix(text, "]") && err == nil && len(parent.Find(document)) > 0
}

// reportIsStale reports whether the status holds a node's report that predates the spec.
func reportIsStale(o *meta.Object) bool {
	reported, ok := unstructured(o.Status)["reportedGeneration"].(int64)
	return ok && reported < o.Metadata.Generation
}

// checkFunc reports whether an object has reached a goal and, if not, why. An error ends the wait.
type checkFunc func(*meta.Object) (met bool, reason string, err error)

// fieldChecks returns an error if one of the targets can never reach goal, which is then probably
// misspelled. For a jsonpath goal, it returns the check for each kind.
func fieldChecks(ctx context.Context, targets []Target, goal Goal) (map[*Kind]checkFunc, error) {
	checks := map[*Kind]checkFunc{}
	if goal == Ready || goal == Deleted || goal == Created {
		return checks, nil
	}
	for _, t := range targets {
		k := t.Kind
		if _, done := checks[k]; done {
			continue
		}
		s, err := k.schemaAt(ctx, "")
		if err != nil {
			return nil, fmt.Errorf("read the schema of %s: %w", k.Plural, err)
		}
		conditions := slices.Concat([]string{meta.ConditionReady, meta.ConditionStalled}, k.Conditions)
		// An administrator can write other conditions. The wait itself reports a failed read.
		if o, err := t.Get(ctx); err == nil {
			for _, c := range statusOf(o).Conditions {
				conditions = append(conditions, c.Type)
			}
		}
		slices.Sort(conditions)
		checks[k], err = goal.bind(k, s, slices.Compact(conditions))
		if err != nil {
			return nil, cmdutil.Usagef("invalid --for=%s for %s: %w", goal, k.Plural, err)
		}
	}
	return checks, nil
}

// bind is the part of [fieldChecks] for one kind, whose schema is s.
func (g Goal) bind(k *Kind, s *schema, conditions []string) (checkFunc, error) {
	status := s.field("status")
	expression, isField := strings.CutPrefix(string(g), "jsonpath=")
	if !isField {
		return nil, g.checkSpelling(status, conditions)
	}
	if element := status.field("conditions").Items; element != nil {
		conditionType := element.field("type")
		for _, name := range conditions {
			conditionType.Enum = append(conditionType.Enum, name)
		}
	}
	field, err := parseFieldGoal(expression)
	if err != nil {
		return nil, err
	}
	if err := field.bind(s); err != nil {
		return nil, err
	}
	return func(o *meta.Object) (bool, string, error) { return field.check(k, o) }, nil
}

// checkSpelling returns an error unless g names one of conditions, or a state that status allows.
func (g Goal) checkSpelling(status *schema, conditions []string) error {
	name, isCondition := strings.CutPrefix(string(g), "condition=")
	name, _, _ = strings.Cut(name, "=")
	states, complete := status.states()
	knownCondition, knownState := containsFold(conditions, name), containsFold(states, name)
	switch {
	case isCondition && knownCondition:
		return nil
	case isCondition && knownState:
		return fmt.Errorf("%s is a state; did you mean --for=%s?", name, strings.ToLower(name))
	case isCondition:
		return fmt.Errorf("there is no condition %q; %s", name, suggest(name, conditions))
	case knownState || !complete:
		return nil
	case knownCondition:
		return fmt.Errorf("%s is a condition; did you mean --for=condition=%[1]s?", name)
	}
	return fmt.Errorf("there is no state %q; %s", name, suggest(name, states))
}

// states returns the goals without a prefix that apply to a status. complete is false if the values of
// one of its [stateFields] are not known.
func (s *schema) states() (states []string, complete bool) {
	states = []string{string(Ready), string(Created), string(Deleted)}
	complete = true
	for name, field := range s.Properties {
		if field.typeName() == "boolean" {
			states = append(states, name)
		} else if slices.Contains(stateFields, name) && field.typeName() == "string" {
			states = append(states, field.values()...)
			complete = complete && field.values() != nil
		}
	}
	slices.Sort(states)
	return slices.Compact(states), complete
}
