package api

import (
	"context"
	"maps"
	"net/http"

	"k8s.io/apimachinery/pkg/util/validation/field"

	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/api/meta"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/hub/problem"
	"freehold.dev/freehold/internal/kernel/rest"
	"freehold.dev/freehold/internal/kernel/store"
)

type streamPatch struct {
	StreamPath
	MutationHeaders
	Body hubv1.StreamPatch
}

func wireAnnotations(m *store.Metadata) map[string]string {
	visible := maps.Clone(m.Annotations)
	maps.DeleteFunc(visible, func(key, _ string) bool { return hubv1.ReservedAnnotation(key) })
	return visible
}

// annotate applies changes, in which nil removes a key, to m. deleting says whether it is too late to
// protect the object.
func annotate(m *store.Metadata, changes map[string]*string, deleting bool) error {
	path := field.NewPath("annotations")
	patched, errs := hubv1.PatchAnnotations(m.Annotations, changes, path)
	m.Annotations = patched
	if deleting && meta.Protected(m.Annotations) {
		errs = append(errs, field.Forbidden(path.Key(meta.AnnotationProtected), "the object is already being deleted"))
	}
	var causes []rest.Cause
	for _, err := range errs {
		causes = append(causes, rest.Cause{Field: err.Field, Message: err.ErrorBody()})
	}
	return problem.Invalid(causes...)
}

func (s *service) annotateStream(ctx context.Context, in *streamPatch) (*response[hubv1.Stream], error) {
	m, err := s.begin(ctx, in.Body)
	if err != nil {
		return nil, err
	}
	if err := hubv1.ValidateID(in.Stream); err != nil {
		return nil, problem.Invalid(rest.Cause{Field: "stream_id", Message: err.Error()})
	}
	return commit(ctx, m, http.StatusOK, func(tx store.Tx) (*change[hubv1.Stream], error) {
		st, err := s.Ledger.Stream(tx, in.Node, in.Stream)
		if err != nil {
			return nil, err
		}
		removed := st.Spec.Desired != nil && st.Spec.Desired.State == hubv1.StateAbsent && st.Status.IntentState != hubv1.IntentCanceled
		if err := annotate(&st.Metadata, in.Body.Annotations, removed); err != nil {
			return nil, err
		}
		if err := hub.Streams.Update(tx, st); err != nil {
			return nil, err
		}
		detail := map[string]bool{"protected": meta.Protected(st.Annotations)}
		return &change[hubv1.Stream]{body: wireStream(st), kind: kindStream, name: st.Name, detail: detail}, nil
	})
}
