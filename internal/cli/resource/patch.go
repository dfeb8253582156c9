package resource

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"runtime"
	"strings"

	jsonpatch "github.com/evanphx/json-patch/v5"
	"github.com/spf13/cobra"
	"k8s.io/apimachinery/pkg/util/mergepatch"
	utilyaml "k8s.io/apimachinery/pkg/util/yaml"

	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/cli/cmdutil"
)

// changeEach calls fn for each target in args and prints the outcome.
func (r *Registry) changeEach(ctx context.Context, args []string, scope Scope, updated string, fn func(Target) (change, error)) error {
	targets, err := r.namedTargets(ctx, args, scope)
	if err != nil {
		return err
	}
	return r.changeTargets(ctx, targets, updated, fn)
}

func (r *Registry) changeTargets(ctx context.Context, targets []Target, updated string, fn func(Target) (change, error)) error {
	return forEach(ctx, r, targets, func(t Target) error {
		if err := t.Kind.require(meta.VerbUpdate); err != nil {
			return err
		}
		c, err := fn(t)
		if err != nil {
			return fmt.Errorf("%s: %w", t, err)
		}
		r.Printf("%s %s\n", t, c.outcome(updated))
		return nil
	})
}

func (r *Registry) patchCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "patch KIND NAME... -p PATCH",
		Short: "Update fields of resources",
		Long:  "Update fields with a JSON merge patch (RFC 7386). Objects are merged, lists are replaced, and null removes a field.",
		Example: `  freehold patch tenant prod -p '{"spec":{"kubernetesVersion":"1.35.1"}}'
  freehold patch stream local/orders -p 'spec: {state: stopped}'`,
	}
	scope := r.targetFlags(cmd)
	r.YesFlag(cmd)
	text := cmd.Flags().StringP("patch", "p", "", "merge patch, in JSON or YAML")
	patchType := cmd.Flags().String("type", "merge", "patch type; only merge is supported")
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if *patchType != "merge" {
			return cmdutil.Usagef("--type must be merge, not %q", *patchType)
		}
		patch, err := yamlToJSON([]byte(*text))
		if err != nil {
			return cmdutil.Usagef("invalid patch: %w", err)
		}
		if !utilyaml.IsJSONBuffer(patch) {
			return cmdutil.Usagef("-p must be a JSON or YAML object")
		}
		return r.changeEach(cmd.Context(), args, scope, "patched", func(t Target) (change, error) {
			return t.patch(cmd.Context(), patch)
		})
	}
	return cmd
}

// patch applies a merge patch, on the server if the kind supports that.
func (t Target) patch(ctx context.Context, patch json.RawMessage) (change, error) {
	if objects, ok := t.collection().(restCollection); ok && t.Kind.Supports(meta.VerbPatch) {
		before, err := t.Get(ctx)
		if err != nil {
			return change{}, err
		}
		if err := t.confirm(ctx, func(c restCollection) (*meta.Object, error) { return c.Patch(ctx, t.Name, patch) }); err != nil {
			return change{}, err
		}
		after, err := objects.Patch(ctx, t.Name, patch)
		return change{before: before, after: after}, err
	}
	return t.modify(ctx, dryRunNone, func(o *meta.Object) error { return applyPatch(o, patch) })
}

// applyPatch applies a merge patch to the writable fields of o.
func applyPatch(o *meta.Object, patch []byte) error {
	merged, err := jsonpatch.MergePatch(mustJSON(o), patch)
	if err != nil {
		return fmt.Errorf("apply merge patch: %w", err)
	}
	var patched meta.Object
	if err := DecodeStrict(merged, &patched); err != nil {
		return err
	}
	if patched.Metadata.Name != o.Metadata.Name {
		return errors.New("metadata.name is immutable")
	}
	o.Metadata.Labels = patched.Metadata.Labels
	o.Metadata.Annotations = patched.Metadata.Annotations
	o.Spec = patched.Spec
	if o.Metadata.Finalizers != nil { // nil if the kind has no finalizers
		o.Metadata.Finalizers = append([]string{}, patched.Metadata.Finalizers...)
	}
	return nil
}

func (r *Registry) editCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "edit KIND NAME...",
		Short: "Edit resources in a text editor",
		Long: `Edit resources as YAML in $FREEHOLD_EDITOR, $VISUAL or $EDITOR (default: vi, or notepad on Windows).
Only the fields that you change are updated. The update fails if someone else has changed one of them
in the meantime. After a failure, the edited file is kept.`,
		Example: "  freehold edit tenant prod\n  freehold edit stream local/orders",
	}
	scope := r.targetFlags(cmd)
	r.YesFlag(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		return r.changeEach(cmd.Context(), args, scope, "edited", func(t Target) (change, error) {
			return r.edit(cmd.Context(), t)
		})
	}
	return cmd
}

func (r *Registry) edit(ctx context.Context, t Target) (change, error) {
	live, err := t.Get(ctx)
	if err != nil {
		return change{}, err
	}
	original := t.Kind.document(live)
	delete(original, "status")
	f, err := os.CreateTemp("", "freehold-edit-*.yaml")
	if err != nil {
		return change{}, fmt.Errorf("create a file to edit: %w", err)
	}
	_, err = f.WriteString(toYAML(original))
	if err := errors.Join(err, f.Close()); err != nil {
		return change{}, errors.Join(err, os.Remove(f.Name()))
	}
	editorErr := r.runEditor(ctx, f.Name())
	c := change{before: live, after: live}
	patch, err := patchFromFile(mustJSON(original), f.Name())
	if err == nil && string(patch) == "{}" {
		return c, errors.Join(editorErr, os.Remove(f.Name()))
	}
	err = cmp.Or(editorErr, err)
	if err == nil {
		c, err = t.modify(ctx, dryRunNone, func(o *meta.Object) error {
			if err := checkEditConflict(live, o, patch); err != nil {
				return err
			}
			return applyPatch(o, patch)
		})
	}
	if err != nil {
		r.Notef("Your changes were saved in %s.\n", f.Name())
		return c, err
	}
	return c, os.Remove(f.Name())
}

// checkEditConflict fails if patch would overwrite a change between original and current.
func checkEditConflict(original, current *meta.Object, patch json.RawMessage) error {
	if original.Metadata.UID != current.Metadata.UID {
		return errors.New("conflict: the resource was deleted and created again during the edit")
	}
	theirs, err := jsonpatch.CreateMergePatch(mustJSON(original), mustJSON(current))
	if err != nil {
		return fmt.Errorf("compare with the current version: %w", err)
	}
	conflict, err := mergepatch.HasConflicts(unstructured(patch), unstructured(json.RawMessage(theirs)))
	if conflict {
		return errors.New("conflict: a field that you edited was changed by someone else")
	}
	return err
}

// patchFromFile returns the merge patch from original to the file. An empty file cancels the edit.
func patchFromFile(original []byte, file string) ([]byte, error) {
	data, err := os.ReadFile(file)
	if err != nil {
		return nil, fmt.Errorf("read the edited file: %w", err)
	}
	edited, err := yamlToJSON(data)
	if err != nil || string(edited) == "null" {
		return []byte("{}"), err
	}
	return jsonpatch.CreateMergePatch(original, edited)
}

func (r *Registry) runEditor(ctx context.Context, file string) error {
	editor := cmp.Or(r.Getenv("FREEHOLD_EDITOR"), r.Getenv("VISUAL"), r.Getenv("EDITOR"))
	argv := []string{"sh", "-c", cmp.Or(editor, "vi") + ` "$1"`, "sh", file}
	if runtime.GOOS == "windows" {
		argv = append(strings.Fields("cmd /C "+cmp.Or(editor, "notepad")), file)
	}
	cmd := exec.CommandContext(ctx, argv[0], argv[1:]...)
	cmd.Stdin, cmd.Stdout, cmd.Stderr = r.In, r.Out, r.Err
	if err := cmd.Run(); err != nil {
		return fmt.Errorf("run editor: %w", err)
	}
	return nil
}
