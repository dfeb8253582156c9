package addon

import (
	"bufio"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"regexp"
	"strings"

	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/util/yaml"

	"freehold.dev/freehold/internal/kernel/yamlbudget"
)

var lineNumber = regexp.MustCompile(`line \d+`)

// Parse returns the objects of a manifest, sorted with [Sort]. Those without a namespace get the given
// one. Its errors do not quote text, which may be secret.
//
// budget bounds the cost of parsing. It may be nil only in a confined process.
func Parse(text, namespace string, budget *yamlbudget.Budget) ([]Object, error) {
	var objects []Object
	reader := yaml.NewYAMLReader(bufio.NewReader(strings.NewReader(text + "\n")))
	for n := 1; ; n++ {
		document, err := reader.Read()
		if errors.Is(err, io.EOF) {
			Sort(objects)
			return objects, nil
		}
		if err == nil && budget != nil {
			_, err = budget.Parse(string(document))
		}
		var fields map[string]any
		if err == nil {
			err = yaml.Unmarshal(document, &fields)
		}
		if errors.Is(err, yamlbudget.ErrExceeded) {
			return nil, fmt.Errorf("document %d: %w", n, err)
		}
		if err != nil {
			return nil, fmt.Errorf("document %d is not a YAML mapping (%s)", n, cmp.Or(lineNumber.FindString(err.Error()), "line 1"))
		}
		if len(fields) == 0 {
			continue
		}
		if objects, err = appendObjects(objects, fields, namespace); err != nil {
			return nil, fmt.Errorf("document %d: %w", n, err)
		}
	}
}

// appendObjects appends one object, or the items of a list.
func appendObjects(objects []Object, fields map[string]any, namespace string) (_ []Object, err error) {
	u := unstructured.Unstructured{Object: fields}
	if strings.HasSuffix(u.GetKind(), "List") && u.IsList() {
		for _, item := range fields["items"].([]any) {
			itemFields, _ := item.(map[string]any)
			if objects, err = appendObjects(objects, itemFields, namespace); err != nil {
				return nil, err
			}
		}
		return objects, nil
	}
	ref := Ref{APIVersion: u.GetAPIVersion(), Kind: u.GetKind(), Namespace: cmp.Or(u.GetNamespace(), namespace), Name: u.GetName()}
	if ref.GroupVersionKind().Version == "" || ref.Kind == "" || ref.Name == "" {
		return nil, errors.New("an object needs apiVersion, kind and metadata.name")
	}
	if ref.Is(KindJob) {
		// A Job that vanished before its success was seen would run again.
		unstructured.RemoveNestedField(fields, "spec", "ttlSecondsAfterFinished")
	}
	body, err := json.Marshal(fields)
	if err != nil {
		return nil, fmt.Errorf("encode %s: %w", ref, err)
	}
	entry := Entry{Ref: ref, Digest: Digest(body)}
	return append(objects, Object{Entry: entry, Body: body}), nil
}

// Check returns an error if objects cannot be an add-on. An empty list is an error, because an
// accidentally empty file would otherwise uninstall everything.
func Check(objects []Object) error {
	if len(objects) == 0 || len(objects) > MaxObjects {
		return fmt.Errorf("there must be between 1 and %d objects, not %d", MaxObjects, len(objects))
	}
	size := 0
	digests := map[Ref]string{}
	for _, o := range objects {
		if other, seen := digests[o.Ref]; seen && other != o.Digest {
			return fmt.Errorf("%.300s is defined twice", o.Ref)
		}
		digests[o.Ref] = o.Digest
		size += len(o.Body)
	}
	if size > MaxBytes {
		return fmt.Errorf("the objects exceed %d MiB", MaxBytes>>20)
	}
	return nil
}
