package loadbalancers

import (
	"fmt"
	"strings"

	"k8s.io/apimachinery/pkg/labels"
	"k8s.io/apimachinery/pkg/selection"
)

// labelVM is the key by which a selector matches the name of a VM. It is not stored with the VM.
const labelVM = "freehold.dev/vm"

// SelectorExcluding returns a selector for the VMs that have the labels in set, other than the named ones.
// set must not be empty.
func SelectorExcluding(set labels.Set, vms []string) string {
	if len(vms) == 0 {
		return set.String()
	}
	return fmt.Sprintf("%s,%s notin (%s)", set, labelVM, strings.Join(vms, ","))
}

// ExcludedBy returns the sorted names that a result of [SelectorExcluding] excludes.
func ExcludedBy(selector string) []string {
	requirements, _ := labels.ParseToRequirements(selector) // An invalid selector names no VM.
	for _, r := range requirements {
		if r.Key() == labelVM && r.Operator() == selection.NotIn {
			return r.Values().List()
		}
	}
	return nil
}
