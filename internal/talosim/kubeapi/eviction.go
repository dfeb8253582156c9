package kubeapi

import (
	"fmt"
	"net/http"
	"time"

	policyv1 "k8s.io/api/policy/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/labels"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/util/intstr"
)

// evict serves the eviction subresource. It marks the pod as terminating; deleting it is up to the
// simulated kubelet.
func (s *Server) evict(w http.ResponseWriter, r *http.Request, t target) error {
	eviction, err := s.decode(r)
	if err != nil {
		return err
	}
	_, err = s.Store.update(Pods, t.namespace, t.name, func(pod Object) (Object, error) {
		if pod == nil {
			return nil, notFound(t)
		}
		if uid := String(eviction, "deleteOptions", "preconditions", "uid"); uid != "" && uid != string(pod.GetUID()) {
			return nil, apierrors.NewConflict(Pods.groupResource(), t.name,
				fmt.Errorf("the UID in the precondition (%s) does not match the UID in record (%s)", uid, pod.GetUID()))
		}
		if isRunning(pod) {
			if err := s.Store.checkBudgets(pod); err != nil {
				return nil, err
			}
		}
		if pod.GetDeletionTimestamp() == nil {
			pod.SetDeletionTimestamp(new(metav1.NewTime(time.Now())))
		}
		return pod, nil
	})
	if err != nil {
		return err
	}
	writeJSON(w, http.StatusCreated, metav1.Status{
		Kind: "Status", APIVersion: "v1", Status: metav1.StatusSuccess, Code: http.StatusCreated,
	})
	return nil
}

// isRunning counts a pod without a status as running, because no kubelet would ever set one.
func isRunning(pod Object) bool {
	phase := String(pod, "status", "phase")
	return pod.GetDeletionTimestamp() == nil && (phase == "" || phase == "Running")
}

// checkBudgets returns the API's refusal to evict a running pod, if any. s.mu must be held.
func (s *Store) checkBudgets(pod Object) error {
	var refusal error
	matches := 0
	for _, o := range s.objects[PodDisruptionBudgets] {
		var budget policyv1.PodDisruptionBudget
		if runtime.DefaultUnstructuredConverter.FromUnstructured(o.Object, &budget) != nil {
			continue
		}
		selector, err := metav1.LabelSelectorAsSelector(budget.Spec.Selector)
		selects := func(p Object) bool {
			return p.GetNamespace() == budget.Namespace && selector.Matches(labels.Set(p.GetLabels()))
		}
		if err != nil || !selects(pod) {
			continue
		}
		matches++
		var total, healthy int
		for _, p := range s.objects[Pods] {
			if selects(p) {
				total++
				if isRunning(p) {
					healthy++
				}
			}
		}
		// A budget sets MinAvailable or MaxUnavailable. Scaling the unset one returns an error.
		const roundUp = true
		desired, _ := intstr.GetScaledValueFromIntOrPercent(budget.Spec.MinAvailable, total, roundUp)
		if spare, err := intstr.GetScaledValueFromIntOrPercent(budget.Spec.MaxUnavailable, total, roundUp); err == nil {
			desired = total - spare
		}
		if healthy <= desired {
			e := apierrors.NewTooManyRequests("Cannot evict pod as it would violate the pod's disruption budget.", 0)
			e.ErrStatus.Details.Causes = []metav1.StatusCause{{
				Type:    policyv1.DisruptionBudgetCause,
				Message: fmt.Sprintf("The disruption budget %s needs %d healthy pods and has %d currently", budget.Name, desired, healthy),
			}}
			refusal = e
		}
	}
	if matches > 1 {
		return statusErrorf(http.StatusInternalServerError, "", "This pod has more than one PodDisruptionBudget, which the eviction subresource does not support.")
	}
	return refusal
}
