package loadbalancers

import (
	"fmt"
	"math"
	"net/url"
	"strings"

	"k8s.io/apimachinery/pkg/labels"
	"k8s.io/apimachinery/pkg/util/validation"
	"k8s.io/apimachinery/pkg/util/validation/field"

	atlasv1 "freehold.dev/freehold/api/atlas"
	metalv1 "freehold.dev/freehold/api/metal"
	"freehold.dev/freehold/internal/kernel/resource"
)

const maxPathBytes, maxSelectorBytes = 128, 1024

var specPath = field.NewPath("spec")

// Validate checks all of spec but its address. It is at least as strict as metald, which
// refuses a whole sync for one invalid load balancer.
func Validate(spec atlasv1.LoadBalancerSpec) (errs field.ErrorList) {
	if spec.Network == atlasv1.NoRoutedNetwork || len(validation.IsDNS1123Label(spec.Network)) > 0 {
		errs = append(errs, field.Invalid(specPath.Child("network"), resource.Truncate(spec.Network), "must be the name of a routed network, such as default"))
	}
	if strings.TrimSpace(spec.Selector) == "" {
		errs = append(errs, field.Required(specPath.Child("selector"), "select the VMs by their labels, such as app=web"))
	}
	errs = append(errs, validateSelector(spec.Selector, specPath.Child("selector"))...)
	errs = append(errs, validateSelector(spec.HostSelector, specPath.Child("hostSelector"))...)
	errs = append(errs, validatePorts(spec.Ports, specPath.Child("ports"))...)
	sources := specPath.Child("allowedSources")
	if len(spec.AllowedSources) > metalv1.MaxFirewallPrefixes {
		return append(errs, field.TooMany(sources, len(spec.AllowedSources), metalv1.MaxFirewallPrefixes))
	}
	for i, p := range spec.AllowedSources {
		if !p.Addr().Is4() || p != p.Masked() {
			errs = append(errs, field.Invalid(sources.Index(i), p.String(), "must be an IPv4 prefix without host bits, such as 192.0.2.0/24"))
		}
	}
	return errs
}

func validateSelector(selector string, path *field.Path) field.ErrorList {
	if len(selector) > maxSelectorBytes {
		return field.ErrorList{field.TooLong(path, nil, maxSelectorBytes)}
	}
	if _, err := labels.Parse(selector); err != nil {
		return field.ErrorList{field.Invalid(path, resource.Truncate(selector), err.Error())}
	}
	return nil
}

func validatePorts(ports []atlasv1.LoadBalancerPort, path *field.Path) (errs field.ErrorList) {
	if len(ports) == 0 {
		return field.ErrorList{field.Required(path, "list at least one port")}
	}
	if len(ports) > metalv1.MaxLoadBalancerPorts {
		return field.ErrorList{field.TooMany(path, len(ports), metalv1.MaxLoadBalancerPorts)}
	}
	seen := map[string]bool{}
	for i, port := range ports {
		errs = append(errs, validatePort(port, path.Index(i))...)
		name := fmt.Sprintf("%d/%s", port.Port, hostPort(port).Protocol)
		if seen[name] {
			errs = append(errs, field.Duplicate(path.Index(i).Child("port"), resource.Truncate(name)))
		}
		seen[name] = true
	}
	return errs
}

func validatePort(port atlasv1.LoadBalancerPort, path *field.Path) (errs field.ErrorList) {
	checkRange := func(path *field.Path, number, least int) {
		if number < least || number > math.MaxUint16 {
			errs = append(errs, field.Invalid(path, number, "must be between 1 and 65535"))
		}
	}
	check := path.Child("healthCheck")
	checkRange(path.Child("port"), port.Port, 1)
	checkRange(path.Child("targetPort"), port.TargetPort, 0)
	checkRange(check.Child("port"), port.HealthCheck.Port, 0)
	effective := hostPort(port)
	if effective.Protocol != "tcp" && effective.Protocol != "udp" {
		errs = append(errs, field.NotSupported(path.Child("protocol"), resource.Truncate(port.Protocol), []string{"tcp", "udp"}))
	}
	if effective.CheckPath == "" {
		return errs
	}
	if effective.CheckPort == 0 {
		errs = append(errs, field.Required(check.Child("port"), "an HTTP check needs a TCP port"))
	}
	_, err := url.ParseRequestURI(effective.CheckPath)
	if err != nil || effective.CheckPath[0] != '/' || len(effective.CheckPath) > maxPathBytes {
		detail := fmt.Sprintf("must be a URL path of at most %d bytes, such as /healthz", maxPathBytes)
		errs = append(errs, field.Invalid(check.Child("path"), resource.Truncate(effective.CheckPath), detail))
	}
	return errs
}

func validateChange(spec, old atlasv1.LoadBalancerSpec) (errs field.ErrorList) {
	forbid := func(name string, changed bool) {
		if changed {
			errs = append(errs, field.Forbidden(specPath.Child(name), "cannot be changed; create another load balancer"))
		}
	}
	forbid("addressPool", spec.AddressPool != old.AddressPool)
	forbid("address", spec.Address != old.Address)
	forbid("network", spec.Network != old.Network)
	return errs
}
