package resource

import (
	"bufio"
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	yamlv4 "go.yaml.in/yaml/v4"
	utilyaml "k8s.io/apimachinery/pkg/util/yaml"
	"sigs.k8s.io/yaml"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cli/cmdutil"
)

const maxManifestSize = 64 << 20

// manifest is an object declared in a file.
type manifest struct {
	Target
	source              string             // "prod.yaml, document 2 (tenant/prod)"
	labels, annotations map[string]*string // a nil value removes the key
	spec                json.RawMessage
	files               map[string]string // the files that supplied fields, by path
	deleted             bool              // see [Hooks.ListsDeleted]
}

// manifestDocument is the file format. Fields that the server owns are accepted and ignored.
type manifestDocument struct {
	APIVersion string `json:"apiVersion"`
	Kind       string `json:"kind"`
	Metadata   struct {
		meta.Metadata
		Labels      map[string]*string `json:"labels"`
		Annotations map[string]*string `json:"annotations"`
	} `json:"metadata"`
	Spec   json.RawMessage   `json:"spec"`
	Status json.RawMessage   `json:"status"`
	Items  []json.RawMessage `json:"items"`
}

func (r *Registry) filenameFlag(cmd *cobra.Command) *[]string {
	cmd.Flags().BoolVarP(&r.recursive, "recursive", "R", false, "also read the subdirectories of -f, except hidden ones")
	cmd.Flags().StringArrayVar(&r.allowedDirs, "allow-files-in", nil, "another `directory` whose files the manifests may refer to; may be repeated")
	return cmd.Flags().StringSliceP("filename", "f", nil, "manifest file, directory, or - for standard input; may be repeated")
}

// readManifests returns the objects declared in paths, in dependency order. It prints all errors. If
// complete is set, it refuses to skip a subdirectory that has manifests.
func (r *Registry) readManifests(ctx context.Context, paths []string, complete bool) ([]*manifest, error) {
	if len(paths) == 0 {
		return nil, cmdutil.Usagef("-f is required")
	}
	kinds, err := r.Kinds(ctx)
	if err != nil {
		return nil, err
	}
	all, errs := (&fileReader{Registry: r}).read(ctx, paths, complete)
	if len(all)+len(errs) == 0 {
		return nil, fmt.Errorf("%s: no resources found", strings.Join(paths, ", "))
	}
	all = slices.DeleteFunc(all, func(m *manifest) bool {
		if m.deleted {
			r.Notef("Skipping %s, which has metadata.deletionTimestamp.\n", m.source)
		}
		return m.deleted
	})
	seen := map[Target]string{}
	for _, m := range all {
		if first, ok := seen[m.Target]; ok && m.Name != "" {
			errs = append(errs, fmt.Errorf("%s: already declared in %s", m.source, first))
		}
		seen[m.Target] = m.source
	}
	if err := forEach(ctx, r, errs, func(err error) error { return err }); err != nil {
		return nil, err
	}
	slices.SortStableFunc(all, func(a, b *manifest) int {
		return cmp.Or(a.Kind.Manifests.Order-b.Kind.Manifests.Order, slices.Index(kinds, a.Kind)-slices.Index(kinds, b.Kind))
	})
	return all, nil
}

func (r *Registry) readManifestFile(ctx context.Context, file string) (all []*manifest, errs []error) {
	name, content, err := r.ReadFile(file, maxManifestSize)
	if err != nil {
		return nil, []error{err}
	}
	next := splitDocuments(content)
	for n := 1; ; n++ {
		source := fmt.Sprintf("%s, document %d", name, n)
		data, err := next()
		if errors.Is(err, io.EOF) {
			return all, errs
		}
		if err != nil {
			return all, append(errs, fmt.Errorf("%s: %w", source, err))
		}
		found, err := r.parseDocument(ctx, source, data)
		if err != nil {
			errs = append(errs, fmt.Errorf("%s: %w", source, err))
			continue
		}
		all = append(all, found...)
	}
}

// splitDocuments returns a function that returns each YAML or JSON document as JSON, then io.EOF.
func splitDocuments(content []byte) func() ([]byte, error) {
	if isJSONStream(content) {
		decoder := json.NewDecoder(bytes.NewReader(content))
		return func() ([]byte, error) {
			var raw json.RawMessage
			if err := decoder.Decode(&raw); err != nil {
				return nil, err
			}
			return raw, DecodeStrict(raw, new(any)) // rejects duplicate keys
		}
	}
	reader := utilyaml.NewYAMLReader(bufio.NewReader(bytes.NewReader(content)))
	return func() ([]byte, error) {
		doc, err := reader.Read()
		if err != nil {
			return nil, err
		}
		return yamlToJSON(doc)
	}
}

// isJSONStream reports whether content is a sequence of JSON values. It parses all of content, because
// YAML can also start with a brace.
func isJSONStream(content []byte) bool {
	decoder := json.NewDecoder(bytes.NewReader(content))
	for {
		if err := decoder.Decode(new(json.RawMessage)); err != nil {
			return errors.Is(err, io.EOF)
		}
	}
}

// yamlToJSON converts one document. It rejects further content, which the converter would ignore.
func yamlToJSON(doc []byte) ([]byte, error) {
	var root yamlv4.Node
	decoder := yamlv4.NewDecoder(bytes.NewReader(doc))
	if err := decoder.Decode(&root); err != nil && !errors.Is(err, io.EOF) {
		return nil, err
	}
	if !errors.Is(decoder.Decode(new(yamlv4.Node)), io.EOF) {
		return nil, errors.New("unexpected content after the end of the document")
	}
	const maxExpansion, extraBytes = 64, 1 << 20
	budget := maxExpansion*len(doc) + extraBytes
	if !expandsWithin(&root, 0, &budget) {
		return nil, errors.New("the document is too large after expanding its aliases")
	}
	return yaml.YAMLToJSONStrict(doc)
}

// expandsWithin subtracts the bytes of n, with its aliases expanded, from budget and reports whether
// they fit. This guards against alias bombs: the YAML library limits the number of values, but not
// their size.
func expandsWithin(n *yamlv4.Node, depth int, budget *int) bool {
	const maxDepth = 1000 // reached by an alias that contains itself
	*budget -= 1 + len(n.Value)
	if *budget < 0 || depth > maxDepth {
		return false
	}
	if n.Alias != nil {
		return expandsWithin(n.Alias, depth+1, budget)
	}
	for _, child := range n.Content {
		if !expandsWithin(child, depth+1, budget) {
			return false
		}
	}
	return true
}

// parseDocument parses an object, a List, or an empty document.
func (r *Registry) parseDocument(ctx context.Context, source string, data json.RawMessage) ([]*manifest, error) {
	if string(data) == "null" {
		return nil, nil
	}
	top := unstructured(data)
	if top == nil {
		return nil, errors.New("expected an object; for several, use --- or a List with items")
	}
	if version, ok := top["apiVersion"]; ok && version != meta.APIVersion {
		return nil, fmt.Errorf("apiVersion must be %s, not %v", meta.APIVersion, version)
	}
	if top["kind"] != "List" {
		m, err := r.parseObject(ctx, source, top)
		return []*manifest{m}, err
	}
	var list manifestDocument
	if err := DecodeStrict(data, &list); err != nil {
		return nil, err
	}
	var all []*manifest
	for i, item := range list.Items {
		found, err := r.parseDocument(ctx, fmt.Sprintf("%s, item %d", source, i+1), item)
		if err != nil {
			return nil, fmt.Errorf("item %d: %w", i+1, err)
		}
		all = append(all, found...)
	}
	return all, nil
}

func (r *Registry) parseObject(ctx context.Context, source string, top map[string]any) (*manifest, error) {
	kind, _ := top["kind"].(string)
	if kind == "" && top["input"] != nil {
		return nil, errors.New(`kind is required; to deploy a pipeline's config, use "freehold run stream NAME --node NODE -f FILE"`)
	}
	if kind == "" {
		return nil, errors.New("kind is required")
	}
	k, err := r.Lookup(ctx, kind)
	if err != nil {
		return nil, err
	}
	m := &manifest{Kind: k, spec: json.RawMessage("{}")}
	if k.scoped() {
		for _, alias := range k.parent.ShortNames {
			if top[alias] != nil && top[k.parent.Singular] == nil {
				top[k.parent.Singular] = top[alias]
				delete(top, alias)
			}
		}
		if json.Unmarshal(mustJSON(top[k.parent.Singular]), &m.Parent) != nil {
			return nil, fmt.Errorf("%s must be a string; put it in quotes", k.parent.Singular)
		}
		delete(top, k.parent.Singular)
	}
	var doc manifestDocument
	if err := DecodeStrict(mustJSON(top), &doc); err != nil {
		return nil, err
	}
	m.Name = doc.Metadata.Name
	m.deleted = k.ListsDeleted && doc.Metadata.DeletionTimestamp != nil
	m.labels = doc.Metadata.Labels
	m.annotations = doc.Metadata.Annotations
	if top["spec"] != nil {
		m.spec = doc.Spec
	}
	switch label := m.labels[k.ParentLabel]; {
	case m.Name == "" && k.Matches == nil:
		return nil, errors.New("metadata.name is required")
	case !k.scoped():
	case label == nil && m.Parent == "":
		return nil, fmt.Errorf("the top-level field %s or the label %s is required", k.parent.Singular, k.ParentLabel)
	case label != nil && m.Parent != "" && *label != m.Parent:
		return nil, fmt.Errorf("%s is %q, but the label %s is %q", k.parent.Singular, m.Parent, k.ParentLabel, *label)
	case label != nil:
		m.Parent = *label
	}
	m.source = fmt.Sprintf("%s (%s)", source, m.Target)
	return m, nil
}

// mergeInto replaces the spec of o and merges the labels and annotations.
func (m *manifest) mergeInto(o *meta.Object) {
	o.Metadata.Labels = mergeMap(o.Metadata.Labels, m.labels)
	o.Metadata.Annotations = mergeMap(o.Metadata.Annotations, m.annotations)
	delete(o.Metadata.Annotations, meta.AnnotationIncomplete)
	o.Spec = m.spec
}

func mergeMap(base map[string]string, updates map[string]*string) map[string]string {
	out := map[string]string{}
	maps.Copy(out, base)
	for key, value := range updates {
		if value == nil {
			delete(out, key)
		} else {
			out[key] = *value
		}
	}
	return out
}

// resolveName names an unnamed manifest after the object that it matches, if there is one. Failing that, it
// takes an object of the named set that it used to match, which would otherwise be pruned.
func (m *manifest) resolveName(ctx context.Context, set string) error {
	if m.Name != "" {
		return nil
	}
	items, err := m.Kind.List(ctx, m.Parent, Query{})
	if err != nil {
		return err
	}
	desired := &meta.Object{Spec: m.spec}
	for i := range items {
		live := &items[i]
		if m.Kind.Matches(desired, live) {
			m.Name = live.Metadata.Name
			return nil
		}
		inSet := set != "" && live.Metadata.Annotations[meta.AnnotationSet] == set
		if inSet && m.Kind.MatchedEarlier(desired, live) {
			m.Name = live.Metadata.Name
		}
	}
	return nil
}
