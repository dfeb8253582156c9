package vms

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	"golang.org/x/crypto/ssh"
	"k8s.io/apimachinery/pkg/util/validation"
	"k8s.io/apimachinery/pkg/util/validation/field"

	atlasv1 "freehold.dev/freehold/api/atlas"
	"freehold.dev/freehold/api/meta"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/resource"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/kernel/summary"
)

type (
	savedKey  = store.Resource[atlasv1.SSHKeySpec, atlasv1.SSHKeyStatus]
	keyChange = resource.Change[atlasv1.SSHKeySpec, atlasv1.SSHKeyStatus]
)

const reasonUnconfirmed = "Unconfirmed"

var savedKeys = store.Type[atlasv1.SSHKeySpec, atlasv1.SSHKeyStatus]{Kind: store.Kind{Name: "sshkey"}}

// Caller is the user who makes a request.
type Caller struct {
	Name, UID string
	Admin     bool
}

// SSHKeyDefinition defines the SSHKey kind. caller identifies the user of a request.
//
// Keys count only if their user has written them. An admin can thus restore everyone's keys from
// manifests, but cannot put a key into the VMs that someone else creates.
func SSHKeyDefinition(caller func(context.Context) Caller) resource.Kind {
	return &resource.Definition[atlasv1.SSHKeySpec, atlasv1.SSHKeyStatus]{
		Info: &resource.Info{
			Kind: "SSHKey", Singular: "ssh-key", Plural: "ssh-keys",
			Description:  "A saved SSH key is given to the VMs that its user creates without keys.",
			Storage:      savedKeys.Kind,
			Manifests:    meta.ManifestRules{Exported: true, Reproducible: true, Order: -3},
			Verbs:        []meta.Verb{meta.VerbList, meta.VerbGet, meta.VerbWatch, meta.VerbCreate, meta.VerbUpdate, meta.VerbPatch, meta.VerbDelete},
			NoFinalizers: true,
			Health:       summary.Rules{reasonUnconfirmed: meta.HealthWarning},
			Columns: []meta.Column{
				{Name: "USER", JSONPath: "{.spec.user}"},
				{Name: "READY", JSONPath: `{.status.conditions[?(@.type=="Ready")].status}`},
				{Name: "FINGERPRINTS", JSONPath: "{.status.fingerprints[*]}"},
			},
		},
		Default:  func(ctx context.Context, c *keyChange) error { return admitKey(c, caller(ctx)) },
		Validate: validateKey,
		BeforeDelete: func(ctx context.Context, c *keyChange) error {
			return checkKeyOwner(c.Old.Spec.User, caller(ctx))
		},
		Derive: deriveKeyStatus,
	}
}

func checkKeyOwner(owner string, caller Caller) error {
	if owner != caller.Name && !caller.Admin {
		return rest.Forbidden("spec.user: only %q or an admin can change the SSH keys of that user", resource.Truncate(owner))
	}
	return nil
}

func admitKey(c *keyChange, caller Caller) error {
	s := &c.New.Spec
	owner := cmp.Or(s.User, caller.Name)
	if c.Old != nil {
		owner = c.Old.Spec.User
	}
	if s.User == "" && owner != caller.Name {
		// The caller means their own keys, which must not replace another user's of the same name.
		return rest.Forbidden("metadata.name: the SSH key %q belongs to user %q; choose another name, or set spec.user", c.Name, owner)
	}
	s.User = cmp.Or(s.User, owner)
	s.PublicKeys = trimKeys(s.PublicKeys)
	if owner == caller.Name {
		c.New.Status.UserUID = caller.UID
	} else if c.Old != nil && !slices.Equal(s.PublicKeys, c.Old.Spec.PublicKeys) {
		c.New.Status.UserUID = ""
	}
	return checkKeyOwner(owner, caller)
}

func trimKeys(keys []string) (trimmed []string) {
	for _, key := range keys {
		trimmed = append(trimmed, strings.TrimSpace(key))
	}
	return trimmed
}

func validateKey(c *keyChange) (field.ErrorList, error) {
	s := c.New.Spec
	user, path := specPath.Child("user"), specPath.Child("publicKeys")
	errs := slices.Concat(invalid(user, s.User, validation.IsDNS1123Label(s.User)), validateSSHKeys(s.PublicKeys, path))
	if c.Old != nil && s.User != c.Old.Spec.User {
		errs = append(errs, field.Forbidden(user, "cannot be changed"))
	}
	if len(s.PublicKeys) == 0 {
		errs = append(errs, field.Required(path, ""))
	}
	saved, err := keysOf(c.Tx, s.User)
	if err != nil || len(errs) > 0 {
		return errs, err
	}
	all := slices.Clone(s.PublicKeys)
	for _, other := range saved {
		if other.Name != c.New.Name {
			all = append(all, other.Spec.PublicKeys...)
		}
	}
	if len(validateSSHKeys(all, path)) > 0 {
		const limit = "a user can save at most %d keys of %d KiB in total, which is the limit of a VM"
		errs = append(errs, field.Forbidden(path, fmt.Sprintf(limit, metalv1.MaxSSHKeys, maxSSHKeyTotal>>10)))
	}
	return errs, nil
}

func deriveKeyStatus(k *atlasv1.SSHKey) {
	for _, line := range k.Spec.PublicKeys {
		if key, _, _, _, err := ssh.ParseAuthorizedKey([]byte(line)); err == nil {
			k.Status.Fingerprints = append(k.Status.Fingerprints, ssh.FingerprintSHA256(key))
		}
	}
	k.Status.Readiness = resource.Ready(k.Metadata)
	if k.Status.UserUID == "" {
		ready := &k.Status.Conditions[0]
		ready.Status = meta.ConditionFalse
		ready.Reason = reasonUnconfirmed
		ready.Message = fmt.Sprintf("another user saved these keys; to use them, %s must run: freehold patch ssh-key %s -p '{}'", k.Spec.User, k.Metadata.Name)
	}
}

func keysOf(r store.Reader, user string) ([]*savedKey, error) {
	keys, _, err := savedKeys.List(r, store.Query{})
	if err != nil {
		return nil, fmt.Errorf("list saved SSH keys: %w", err)
	}
	return slices.DeleteFunc(keys, func(k *savedKey) bool { return k.Spec.User != user }), nil
}

// DeleteSSHKeys deletes the saved keys of a user.
func DeleteSSHKeys(tx store.Tx, user string) error {
	keys, err := keysOf(tx, user)
	if err != nil {
		return err
	}
	for _, key := range keys {
		if _, err := tx.Delete(savedKeys.Kind.Name, key.Name, 0); err != nil {
			return fmt.Errorf("delete SSH key %s: %w", key.Name, err)
		}
	}
	return nil
}

// ApplySavedKeys gives a new VM without keys the saved keys of caller. An update that omits the keys
// keeps those, whoever sends it, so that a manifest can be applied again.
func ApplySavedKeys(c *resource.Change[atlasv1.VirtualMachineSpec, atlasv1.VirtualMachineStatus], caller Caller) error {
	s := &c.New.Spec
	omitted := c.Input.Spec.SSHKeys == nil // an empty list asks for no keys
	if c.Old != nil {
		inherited := c.Old.Annotations[atlasv1.AnnotationSSHKeysFrom] != ""
		unchanged := omitted || slices.Equal(s.SSHKeys, c.Old.Spec.SSHKeys)
		if inherited && unchanged {
			if !s.NoSavedSSHKeys {
				s.SSHKeys = c.Old.Spec.SSHKeys
				return nil
			}
			s.SSHKeys = nil
		}
		delete(c.New.Annotations, atlasv1.AnnotationSSHKeysFrom)
		return nil
	}
	if !omitted || s.NoSavedSSHKeys || startsBlank(c.New) { // an installer would ignore them
		return nil
	}
	saved, err := keysOf(c.Tx, caller.Name)
	if err != nil {
		return err
	}
	var own []string
	for _, key := range saved {
		for _, line := range key.Spec.PublicKeys {
			if key.Status.UserUID == caller.UID && !slices.Contains(own, line) {
				own = append(own, line)
			}
		}
	}
	if len(own) > 0 { // they replace those of a clone's source
		s.SSHKeys = own
		c.New.Annotations[atlasv1.AnnotationSSHKeysFrom] = caller.Name
	}
	return nil
}
