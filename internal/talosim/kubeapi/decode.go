package kubeapi

import (
	"fmt"
	"io"
	"net/http"
	"strings"

	appsv1 "k8s.io/api/apps/v1"
	authenticationv1 "k8s.io/api/authentication/v1"
	authorizationv1 "k8s.io/api/authorization/v1"
	batchv1 "k8s.io/api/batch/v1"
	coordinationv1 "k8s.io/api/coordination/v1"
	corev1 "k8s.io/api/core/v1"
	policyv1 "k8s.io/api/policy/v1"
	rbacv1 "k8s.io/api/rbac/v1"
	storagev1 "k8s.io/api/storage/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/serializer/protobuf"
	utilruntime "k8s.io/apimachinery/pkg/util/runtime"
	"sigs.k8s.io/yaml"

	"freehold.dev/freehold/internal/kernel/yamlbudget"
)

const maxBody = 3 << 20

// newDecoder returns a protobuf decoder for the served API groups.
func newDecoder() runtime.Decoder {
	scheme := runtime.NewScheme()
	builder := runtime.NewSchemeBuilder(
		corev1.AddToScheme, appsv1.AddToScheme, batchv1.AddToScheme, coordinationv1.AddToScheme, rbacv1.AddToScheme,
		policyv1.AddToScheme, storagev1.AddToScheme, authenticationv1.AddToScheme, authorizationv1.AddToScheme,
	)
	utilruntime.Must(builder.AddToScheme(scheme))
	return protobuf.NewSerializer(scheme, scheme)
}

// decode parses a request body as JSON, YAML or protobuf, according to its content type.
func (s *Server) decode(r *http.Request) (Object, error) {
	body, err := io.ReadAll(io.LimitReader(r.Body, maxBody+1))
	if err != nil {
		return nil, fmt.Errorf("read request body: %w", err)
	}
	if len(body) > maxBody {
		return nil, apierrors.NewRequestEntityTooLargeError(fmt.Sprintf("limit is %d", maxBody))
	}
	invalid := func(err error) error {
		return statusErrorf(http.StatusBadRequest, metav1.StatusReasonBadRequest, "the object provided is unrecognized: %s", err)
	}
	switch contentType := r.Header.Get("Content-Type"); {
	case strings.Contains(contentType, "protobuf"):
		typed, gvk, err := s.protobuf.Decode(body, nil, nil)
		if err != nil {
			return nil, invalid(err)
		}
		m, err := runtime.DefaultUnstructuredConverter.ToUnstructured(typed)
		if err != nil {
			return nil, invalid(err)
		}
		o := &unstructured.Unstructured{Object: m}
		o.SetGroupVersionKind(*gvk)
		return o, nil
	case strings.Contains(contentType, "yaml"):
		if body, err = yamlToJSON(body); err != nil {
			return nil, invalid(err)
		}
	}
	o := &unstructured.Unstructured{}
	if err := o.UnmarshalJSON(body); err != nil {
		return nil, invalid(err)
	}
	return o, nil
}

func yamlToJSON(body []byte) ([]byte, error) {
	const maxSize = 8 << 20 // after expansion
	if err := yamlbudget.Check(string(body), maxSize); err != nil {
		return nil, err
	}
	return yaml.YAMLToJSON(body)
}
