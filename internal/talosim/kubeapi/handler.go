package kubeapi

import (
	"errors"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strconv"
	"strings"

	jsonpatch "github.com/evanphx/json-patch/v5"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/fields"
	"k8s.io/apimachinery/pkg/labels"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/apimachinery/pkg/util/rand"
	"k8s.io/apimachinery/pkg/util/strategicpatch"
	"k8s.io/apimachinery/pkg/util/validation"
)

// review is a create-only resource that is evaluated instead of stored.
type review struct{ group, plural, kind string }

var reviews = []review{
	{"authorization.k8s.io", "selfsubjectaccessreviews", "SelfSubjectAccessReview"},
	{"authentication.k8s.io", "selfsubjectreviews", "SelfSubjectReview"},
}

// target is a parsed request path.
type target struct {
	resource        *Resource
	namespace, name string
	subresource     string
}

func notFound(t target) error {
	return apierrors.NewNotFound(t.resource.groupResource(), t.name)
}

// parseTarget parses a path of the form [namespaces/NAMESPACE/]PLURAL[/NAME[/SUBRESOURCE]], and reports
// whether it is served.
func parseTarget(r *http.Request) (target, bool) {
	parts := strings.Split(strings.Trim(r.PathValue("rest"), "/"), "/")
	var t target
	// "status" and "finalize" are subresources of the namespace itself, not resources in it.
	if parts[0] == "namespaces" && len(parts) > 2 && parts[2] != "status" && parts[2] != "finalize" {
		t.namespace = parts[1]
		parts = parts[2:]
	}
	t.resource = findResource(r.PathValue("group"), r.PathValue("version"), parts[0])
	if t.resource == nil || len(parts) > 3 || (t.namespace != "" && !t.resource.Namespaced) {
		return t, false
	}
	if len(parts) > 1 {
		t.name = parts[1]
	}
	if len(parts) > 2 {
		t.subresource = parts[2]
	}
	if t.name != "" && t.resource.Namespaced && t.namespace == "" {
		return t, false
	}
	if t.subresource == "eviction" {
		return t, t.resource == Pods && r.Method == http.MethodPost
	}
	return t, t.subresource == "" || t.subresource == "status"
}

func (s *Server) resource(w http.ResponseWriter, r *http.Request) {
	t, ok := parseTarget(r)
	if !ok {
		writeError(w, errUnknownPath)
		return
	}
	if err := s.Available(); err != nil {
		writeError(w, errors.New("etcdserver: request timed out"))
		return
	}
	runsPods := t.resource == Pods || t.resource.Group == "apps" || t.resource.Group == "batch"
	if runsPods && t.subresource == "" && r.Method != http.MethodGet && r.Method != http.MethodDelete {
		w.Header().Add("Warning", `299 - "this Kubernetes cluster is simulated: it schedules no pods and runs no containers"`)
	}
	var err error
	switch {
	case t.subresource == "eviction":
		err = s.evict(w, r, t)
	case r.Method == http.MethodGet && t.name == "":
		err = s.list(w, r, t)
	case r.Method == http.MethodGet:
		err = s.get(w, r, t)
	case r.Method == http.MethodPost && t.name == "":
		err = s.create(w, r, t)
	case r.Method == http.MethodPut && t.name != "":
		err = s.replace(w, r, t)
	case r.Method == http.MethodPatch && t.name != "":
		err = s.patch(w, r, t)
	case r.Method == http.MethodDelete && t.name != "":
		err = s.delete(w, t)
	default:
		err = statusErrorf(http.StatusMethodNotAllowed, metav1.StatusReasonMethodNotAllowed, "the server does not allow this method on the requested resource")
	}
	if err != nil {
		writeError(w, err)
	}
}

func (s *Server) get(w http.ResponseWriter, r *http.Request, t target) error {
	o, ok := s.Store.Get(t.resource, t.namespace, t.name)
	if !ok {
		return notFound(t)
	}
	if wantsTable(r) {
		writeJSON(w, http.StatusOK, table(t.resource, []Object{o}, o.GetResourceVersion(), true))
		return nil
	}
	writeJSON(w, http.StatusOK, o)
	return nil
}

// filter selects the objects of a list or watch.
type filter struct {
	resource  *Resource
	namespace string
	labels    labels.Selector
	fields    fields.Selector
}

func (c filter) matches(o Object) bool {
	if c.namespace != "" && o.GetNamespace() != c.namespace {
		return false
	}
	f := fields.Set{"metadata.name": o.GetName(), "metadata.namespace": o.GetNamespace()}
	for _, req := range c.fields.Requirements() {
		if _, ok := f[req.Field]; !ok {
			v, _, _ := unstructured.NestedFieldNoCopy(o.Object, strings.Split(req.Field, ".")...)
			if v != nil {
				f[req.Field] = fmt.Sprint(v)
			} else if req.Field == "spec.unschedulable" {
				f[req.Field] = "false"
			}
		}
	}
	return c.labels.Matches(labels.Set(o.GetLabels())) && c.fields.Matches(f)
}

func parseFilter(r *http.Request, t target) (filter, error) {
	c := filter{resource: t.resource, namespace: t.namespace}
	var err error
	if c.labels, err = labels.Parse(r.URL.Query().Get("labelSelector")); err != nil {
		return c, statusErrorf(http.StatusBadRequest, metav1.StatusReasonBadRequest, "unable to parse labelSelector: %s", err)
	}
	if c.fields, err = fields.ParseSelector(r.URL.Query().Get("fieldSelector")); err != nil {
		return c, statusErrorf(http.StatusBadRequest, metav1.StatusReasonBadRequest, "unable to parse fieldSelector: %s", err)
	}
	return c, nil
}

func (s *Server) list(w http.ResponseWriter, r *http.Request, t target) error {
	c, err := parseFilter(r, t)
	if err != nil {
		return err
	}
	if watch := r.URL.Query().Get("watch"); watch == "true" || watch == "1" {
		return s.watch(w, r, c)
	}
	all, rev := s.Store.listAt(t.resource, t.namespace)
	items := []Object{} // An empty list must encode as [], not null.
	for _, o := range all {
		if c.matches(o) {
			items = append(items, o)
		}
	}
	version := strconv.FormatUint(rev, 10)
	if wantsTable(r) {
		writeJSON(w, http.StatusOK, table(t.resource, items, version, true))
		return nil
	}
	list := map[string]any{
		"apiVersion": t.resource.APIVersion(), "kind": t.resource.Kind + "List", "metadata": map[string]any{"resourceVersion": version}, "items": items,
	}
	writeJSON(w, http.StatusOK, list)
	return nil
}

func (s *Server) create(w http.ResponseWriter, r *http.Request, t target) error {
	o, err := s.decode(r)
	if err != nil {
		return err
	}
	if o.GetName() == "" && o.GetGenerateName() != "" {
		o.SetName(o.GetGenerateName() + rand.String(5))
	}
	// RBAC names, such as "system:nodes", need not be DNS names.
	msgs := validation.IsDNS1123Subdomain(o.GetName())
	if len(msgs) > 0 && t.resource.Group != "rbac.authorization.k8s.io" {
		return statusErrorf(http.StatusUnprocessableEntity, metav1.StatusReasonInvalid, "%s %q is invalid: metadata.name: %s", t.resource.Kind, o.GetName(), msgs[0])
	}
	if t.resource.Namespaced {
		if t.namespace == "" {
			t.namespace = o.GetNamespace()
		}
		if _, ok := s.Store.Get(Namespaces, "", t.namespace); !ok {
			return notFound(target{resource: Namespaces, name: t.namespace})
		}
		o.SetNamespace(t.namespace)
	}
	o.SetAPIVersion(t.resource.APIVersion())
	o.SetKind(t.resource.Kind)
	if t.resource == Pods && String(o, "spec", "nodeName") == "" {
		Set(o, "Pending", "status", "phase")
	}
	if t.resource == Namespaces {
		Set(o, "Active", "status", "phase")
		MergeLabels(o, map[string]string{"kubernetes.io/metadata.name": o.GetName()})
	}
	o, err = s.Store.update(t.resource, o.GetNamespace(), o.GetName(), func(old Object) (Object, error) {
		if old != nil {
			return nil, apierrors.NewAlreadyExists(t.resource.groupResource(), o.GetName())
		}
		return o, nil
	})
	if err != nil {
		return err
	}
	writeJSON(w, http.StatusCreated, o)
	return nil
}

// prepareUpdate checks the resource version and name of o, and restores what the request may not
// change: the status, or the spec when writing the status subresource.
func prepareUpdate(t target, old, o Object) error {
	if v := o.GetResourceVersion(); v != "" && v != old.GetResourceVersion() {
		return apierrors.NewConflict(t.resource.groupResource(), t.name,
			errors.New("the object has been modified; please apply your changes to the latest version and try again"))
	}
	if o.GetName() != t.name {
		return statusErrorf(http.StatusBadRequest, metav1.StatusReasonBadRequest,
			"the name of the object (%s) does not match the name on the URL (%s)", o.GetName(), t.name)
	}
	o.SetNamespace(t.namespace)
	o.SetAPIVersion(t.resource.APIVersion())
	o.SetKind(t.resource.Kind)
	field := "status"
	if t.subresource == "status" {
		field = "spec"
	}
	if v, ok := old.Object[field]; ok {
		o.Object[field] = v
	} else if t.subresource == "status" {
		delete(o.Object, field)
	}
	return nil
}

func (s *Server) replace(w http.ResponseWriter, r *http.Request, t target) error {
	o, err := s.decode(r)
	if err != nil {
		return err
	}
	o, err = s.Store.update(t.resource, t.namespace, t.name, func(old Object) (Object, error) {
		if old == nil {
			return nil, notFound(t)
		}
		return o, prepareUpdate(t, old, o)
	})
	if err != nil {
		return err
	}
	writeJSON(w, http.StatusOK, o)
	return nil
}

func (s *Server) patch(w http.ResponseWriter, r *http.Request, t target) error {
	body, err := io.ReadAll(io.LimitReader(r.Body, maxBody))
	if err != nil {
		return fmt.Errorf("read request body: %w", err)
	}
	typ, _, _ := strings.Cut(r.Header.Get("Content-Type"), ";")
	code := http.StatusOK
	o, err := s.Store.update(t.resource, t.namespace, t.name, func(old Object) (Object, error) {
		if old == nil {
			if typ != string(types.ApplyYAMLPatchType) {
				return nil, notFound(t)
			}
			code = http.StatusCreated
			old = NewObject(t.resource, t.namespace, t.name)
		}
		o, err := applyPatch(t, typ, old, body)
		if err != nil {
			return nil, err
		}
		return o, prepareUpdate(t, old, o)
	})
	if err != nil {
		return err
	}
	writeJSON(w, code, o)
	return nil
}

func applyPatch(t target, typ string, old Object, body []byte) (Object, error) {
	before, err := old.MarshalJSON()
	if err != nil {
		return nil, err
	}
	var after []byte
	switch types.PatchType(typ) {
	case types.JSONPatchType:
		var p jsonpatch.Patch
		p, err = jsonpatch.DecodePatch(body)
		if err == nil {
			after, err = p.Apply(before)
		}
	case types.MergePatchType:
		after, err = jsonpatch.MergePatch(before, body)
	case types.StrategicMergePatchType:
		after, err = strategicpatch.StrategicMergePatch(before, body, t.resource.Type)
	case types.ApplyYAMLPatchType:
		body, err = yamlToJSON(body)
		if err == nil {
			after, err = strategicpatch.StrategicMergePatch(before, body, t.resource.Type)
		}
	default:
		return nil, statusErrorf(http.StatusUnsupportedMediaType, metav1.StatusReasonUnsupportedMediaType,
			"the body of the request was in an unknown format - accepted media types include: %s, %s, %s, %s",
			types.JSONPatchType, types.MergePatchType, types.StrategicMergePatchType, types.ApplyYAMLPatchType)
	}
	if err != nil {
		return nil, statusErrorf(http.StatusUnprocessableEntity, metav1.StatusReasonInvalid, "the patch cannot be applied: %s", err)
	}
	o := &unstructured.Unstructured{}
	if err := o.UnmarshalJSON(after); err != nil {
		return nil, statusErrorf(http.StatusUnprocessableEntity, metav1.StatusReasonInvalid, "the patched object is not valid: %s", err)
	}
	return o, nil
}

func (s *Server) delete(w http.ResponseWriter, t target) error {
	o, ok := s.Store.Delete(t.resource, t.namespace, t.name)
	if !ok {
		return notFound(t)
	}
	writeJSON(w, http.StatusOK, &metav1.Status{
		Kind: "Status", APIVersion: "v1", Status: metav1.StatusSuccess,
		Details: &metav1.StatusDetails{Name: t.name, Group: t.resource.Group, Kind: t.resource.Plural, UID: o.GetUID()},
	})
	return nil
}

// reviewHandler serves the reviews behind "kubectl auth whoami" and "kubectl auth can-i".
func (s *Server) reviewHandler(kind string) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		o, err := s.decode(r)
		if err != nil {
			writeError(w, err)
			return
		}
		user, _ := r.Context().Value(userKey{}).(User)
		if kind == "SelfSubjectReview" {
			groups := slices.Concat(user.Groups, []string{"system:authenticated"})
			o.Object["status"] = map[string]any{"userInfo": map[string]any{"username": user.Name, "groups": groups}}
		} else {
			o.Object["status"] = map[string]any{"allowed": user.isAdmin()}
		}
		writeJSON(w, http.StatusCreated, o)
	}
}
