package hub

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"reflect"
	"slices"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/spf13/cobra"
	"go.yaml.in/yaml/v4"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/client"
	"freehold.dev/freehold/internal/cli/cmdutil"
	"freehold.dev/freehold/internal/cli/resource"
	"freehold.dev/freehold/internal/cli/ui"
)

type variableSpec struct {
	Value string `json:"value" doc:"The value in the node's desired configuration."`
}

func variableKind() *resource.Kind {
	return &resource.Kind{
		Kind: "Variable", Singular: "variable", Plural: "variables", ShortNames: []string{"var", "vars"},
		Description: "A value in a node's configuration that its streams use as ${NAME}. It is ready when its node is. Change it with 'freehold set variable'.",
		Parent:      "Node", ParentLabel: hubv1.LabelNode,
		Verbs:              []meta.Verb{meta.VerbList, meta.VerbGet},
		Columns:            []meta.Column{nodeColumn, nameColumn, {Name: "VALUE", JSONPath: "{.spec.value}"}},
		Footnote:           "For those set with --selector or --all-nodes:  freehold get fleet-variables\n",
		ListsAcrossParents: true,
		Type:               reflect.TypeFor[meta.Resource[variableSpec, resource.Status]](),
		Open: func(c *client.Client, node string) resource.Collection {
			return variables{nodes: nodes{hub: c.Hub(), configs: configCache{}}, node: node}
		},
	}
}

// variables lists the variables of one node or, if node is empty, of all nodes.
type variables struct {
	resource.ReadOnly
	nodes nodes
	node  string
}

func (c variables) Get(ctx context.Context, name string) (*meta.Object, error) {
	all, err := c.List(ctx, resource.Query{})
	if err != nil {
		return nil, err
	}
	if i := slices.IndexFunc(all, func(o meta.Object) bool { return o.Metadata.Name == name }); i >= 0 {
		return &all[i], nil
	}
	return nil, resource.NotFound("variable", name)
}

func (c variables) List(ctx context.Context, _ resource.Query) (items []meta.Object, err error) {
	owners, err := c.selectedNodes(ctx)
	if err != nil {
		return nil, err
	}
	for _, n := range owners {
		spec, err := decodeSpec[configSpec](&n)
		if err != nil {
			return nil, fmt.Errorf("read the configuration of node %s: %w", n.Metadata.Name, err)
		}
		var config struct{ Variables map[string]string }
		if err := yaml.Unmarshal([]byte(spec.Config), &config); err != nil {
			return nil, fmt.Errorf("read the configuration of node %s: %w", n.Metadata.Name, err)
		}
		var status resource.Status
		if err := json.Unmarshal(n.Status, &status); err != nil {
			return nil, fmt.Errorf("decode the status of node %s: %w", n.Metadata.Name, err)
		}
		for _, name := range slices.Sorted(maps.Keys(config.Variables)) {
			m := meta.Metadata{Name: name, Generation: n.Metadata.Generation, Labels: map[string]string{hubv1.LabelNode: n.Metadata.Name}}
			items = append(items, *resource.NewObject(m, variableSpec{config.Variables[name]}, status))
		}
	}
	return items, nil
}

func (c variables) selectedNodes(ctx context.Context) ([]meta.Object, error) {
	if c.node == "" {
		return c.nodes.List(ctx, resource.Query{})
	}
	n, err := c.nodes.Get(ctx, c.node)
	if err != nil {
		return nil, err
	}
	return []meta.Object{*n}, nil
}

// describeFleetVariables adds the fleet variables that match a node, if there are any.
func describeFleetVariables(ctx context.Context, c *client.Client, d *ui.Description, node *meta.Object) error {
	n, err := c.Hub().Node(ctx, node.Metadata.Name) // an object from a list lacks the values
	if err != nil {
		return err
	}
	all, err := client.FleetVariables(c).List(ctx, client.ListOptions{})
	if err != nil {
		return fmt.Errorf("list fleet variables: %w", err)
	}
	var rows [][]string
	for _, v := range all.Items {
		for _, use := range n.Values {
			if use.Kind == hubv1.KindFleetVariable && use.Object == v.Metadata.Name {
				rows = append(rows, []string{use.Name, *cmp.Or(v.Spec.Value, new("")), v.Spec.Selector, string(use.State)})
			}
		}
	}
	if len(rows) > 0 {
		d.Table("Fleet variables", []string{"NAME", "VALUE", "SELECTOR", "STATE"}, rows)
	}
	return nil
}

const variableHelp = `The rest of the node's configuration is kept. The node need not be online or enrolled.
Running streams keep the old values, and get the condition RestartRequired if they use them.
To list variables, run 'freehold get variables'.

With --selector or --all-nodes in place of NODE, the command works on fleet variables, which apply to every
matching node that does not set the name itself. To list those, run 'freehold get fleet-variables'.`

func (a *app) setVariableCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:     "variable NODE NAME=VALUE...",
		Short:   "Set variables of a node, or of the nodes that match a selector",
		Long:    "Set variables of a node. Every user can read them, so use secrets for passwords.\n\n" + variableHelp,
		Example: "  freehold set variable edge-7 SITE=hamburg BROKER=tcp://10.7.0.2:1883 --wait\n  freehold set variable -l site=berlin SITE=berlin --restart",
	}
	fleet := a.newValueEditor(cmd, hubv1.KindFleetVariable)
	fleet.addSetFlags()
	return a.variableCommand(cmd, fleet, func(arg string) (variableEdit, error) {
		name, value, found := strings.Cut(arg, "=")
		if !found || !utf8.ValidString(arg) {
			return variableEdit{}, cmdutil.Usagef("%q is not of the form NAME=VALUE, in UTF-8", arg)
		}
		return variableEdit{name, &value}, nil
	})
}

func (a *app) unsetVariableCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:     "variable NODE NAME...",
		Short:   "Remove variables from a node",
		Long:    "Remove variables from a node. Names that are not set are ignored.\n\n" + variableHelp,
		Example: "  freehold unset variable edge-7 BROKER\n  freehold unset variable -l site=berlin SITE",
	}
	return a.variableCommand(cmd, a.newValueEditor(cmd, hubv1.KindFleetVariable), func(arg string) (variableEdit, error) {
		if strings.Contains(arg, "=") {
			return variableEdit{}, cmdutil.Usagef("%q is not a variable name", arg)
		}
		return variableEdit{name: arg}, nil
	})
}

// variableEdit sets a variable or, if value is nil, removes it.
type variableEdit struct {
	name  string
	value *string
}

// variableCommand sets up a command whose arguments are a node and the edits to its variables. With
// a selector, there is no node, and fleet applies the edits.
func (a *app) variableCommand(cmd *cobra.Command, fleet *valueEditor, parse func(arg string) (variableEdit, error)) *cobra.Command {
	var edits []variableEdit // filled in by RunE before it calls run
	run := a.mutate(cmd, func(ctx context.Context, m mutation) (*hubv1.StreamAccepted, error) {
		return retryVariableEdits(ctx, m, edits)
	})
	cmd.Aliases = []string{"variables", "var", "vars"}
	cmd.ValidArgsFunction = a.CompleteNames("node", nil)
	node := cmd.Flags().StringP("node", "n", "", "the node, instead of the first argument")
	_ = cmd.RegisterFlagCompletionFunc("node", cmd.ValidArgsFunction)
	parseAll := func(args []string) error {
		for _, arg := range args {
			edit, err := parse(arg)
			if err != nil {
				return err
			}
			edits = append(edits, edit)
		}
		return nil
	}
	cmd.RunE = a.WithClient(func(ctx context.Context, c *client.Client, args []string) error {
		if err := fleet.checkVariableFlags(); err != nil {
			return err
		}
		if fleet.selects() {
			if err := parseAll(args); err != nil {
				return err
			}
			return fleet.apply(ctx, c, edits)
		}
		if *node != "" {
			args = append([]string{*node}, args...)
		}
		args = cmdutil.TrimKind("node", args, 2)
		if len(args) < 2 || strings.Contains(args[0], "=") {
			return cmdutil.Usagef("a node and at least one variable are required")
		}
		if err := parseAll(args[1:]); err != nil {
			return err
		}
		return run(ctx, c, resource.Target{Name: args[0]})
	})
	return cmd
}

// checkVariableFlags rejects the flags that belong to the other form of a variable command.
func (e *valueEditor) checkVariableFlags() error {
	names, problem := []string{"restart", "immediate", "priority"}, "requires"
	if e.selects() {
		names, problem = []string{"node", "if-generation", "idempotency-key"}, "cannot be combined with"
	}
	if i := slices.IndexFunc(names, e.flags.Changed); i >= 0 {
		return cmdutil.Usagef("--%s %s --selector or --all-nodes", names[i], problem)
	}
	return nil
}

// maxEditAttempts limits the retries after someone else changed the configuration.
const maxEditAttempts = 20

func retryVariableEdits(ctx context.Context, m mutation, edits []variableEdit) (*hubv1.StreamAccepted, error) {
	for attempt := 1; ; attempt++ {
		accepted, err := applyVariableEdits(ctx, m, edits)
		// If the user required a specific generation, a retry would conflict again.
		retryable := client.IsGenerationConflict(err) && m.options.IfGeneration == nil
		if !retryable || attempt == maxEditAttempts {
			return accepted, err
		}
		maxDelay := time.Duration(attempt) * 50 * time.Millisecond
		if err := cmdutil.Sleep(ctx, rand.N(maxDelay)); err != nil {
			return nil, err
		}
	}
}

// applyVariableEdits edits the node's configuration. It returns a generation conflict if someone
// else changes the configuration in the meantime.
func applyVariableEdits(ctx context.Context, m mutation, edits []variableEdit) (*hubv1.StreamAccepted, error) {
	n, err := nodes{hub: m.hub, configs: configCache{}}.Get(ctx, m.node)
	if err != nil {
		return nil, err
	}
	spec, err := decodeSpec[configSpec](n)
	if err != nil {
		return nil, err
	}
	content, err := editVariables(string(spec.Config), edits)
	if err != nil {
		return nil, fmt.Errorf("edit the configuration of node %s: %w", m.node, err)
	}
	published, err := m.hub.PublishConfig(ctx, hubv1.ConfigContent{Engine: hubv1.EngineNode, Content: content}, client.MutationOptions{})
	if lints := client.Lints(err); len(lints) > 0 {
		return nil, errors.New(lints[0].Message) // omit the line number, because the user has not seen the file
	}
	if err != nil {
		return nil, err
	}
	m.options.IfGeneration = cmp.Or(m.options.IfGeneration, &n.Metadata.Generation)
	return m.hub.ApplyNodeConfig(ctx, m.node, published.ConfigVersion, m.options)
}

// editVariables applies edits to a valid node configuration, and keeps its comments and key order.
func editVariables(content string, edits []variableEdit) (string, error) {
	var doc yaml.Node
	if err := yaml.Unmarshal([]byte(content), &doc); err != nil {
		return "", err
	}
	if len(doc.Content) == 0 {
		doc = yaml.Node{Kind: yaml.DocumentNode, Content: []*yaml.Node{{Kind: yaml.MappingNode}}}
	}
	root := doc.Content[0]
	keyIndex := ensureKey(root, "variables")
	mapping := root.Content[keyIndex+1]
	if len(mapping.Content) == 0 {
		mapping.Kind = yaml.MappingNode
		mapping.Style = 0 // block style, even if the source had "variables: {}"
	}
	for _, edit := range edits {
		i := ensureKey(mapping, edit.name)
		if edit.value == nil {
			mapping.Content = slices.Delete(mapping.Content, i, i+2)
			continue
		}
		value := mapping.Content[i+1]
		value.Kind = yaml.ScalarNode
		value.Tag = "!!str"
		value.Style = yaml.DoubleQuotedStyle
		value.Value = *edit.value
	}
	out, err := yaml.Dump(&doc, yaml.WithV3Defaults(), yaml.WithIndent(2), yaml.WithLineWidth(-1))
	return string(out), err
}

// ensureKey returns the index of key in mapping.Content; the key's value is at the next index. A
// missing key is first added with an empty value.
func ensureKey(mapping *yaml.Node, key string) int {
	for i := 0; i < len(mapping.Content); i += 2 {
		if mapping.Content[i].Value == key {
			return i
		}
	}
	mapping.Content = append(mapping.Content, &yaml.Node{Kind: yaml.ScalarNode, Tag: "!!str", Value: key}, &yaml.Node{})
	return len(mapping.Content) - 2
}
