package services

import (
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"

	corev1 "k8s.io/api/core/v1"

	atlasv1 "freehold.dev/freehold/api/atlas"
)

var kubeProxyCheck = atlasv1.HealthCheck{Port: 10256, Path: "/healthz"}

// requestOf returns the part of a load balancer's spec that a Service may choose. Its errors are for the tenant.
func requestOf(service *corev1.Service, hasKubeProxy bool) (spec atlasv1.LoadBalancerSpec, err error) {
	families := service.Spec.IPFamilies
	if len(families) > 0 && !slices.Contains(families, corev1.IPv4Protocol) {
		return spec, errors.New("spec.ipFamilies must include IPv4")
	}
	if spec.Address.UnmarshalText([]byte(service.Spec.LoadBalancerIP)) != nil {
		return spec, errors.New("spec.loadBalancerIP must be an IPv4 address")
	}
	for i, port := range service.Spec.Ports {
		if port.NodePort == 0 {
			return spec, fmt.Errorf("spec.ports[%d].nodePort is required; remove spec.allocateLoadBalancerNodePorts", i)
		}
		spec.Ports = append(spec.Ports, atlasv1.LoadBalancerPort{
			Protocol: strings.ToLower(string(port.Protocol)), Port: int(port.Port), TargetPort: int(port.NodePort),
			HealthCheck: checkOf(service, hasKubeProxy),
		})
	}
	spec.AllowedSources, err = sourcesOf(service)
	return spec, err
}

// checkOf avoids checking the node port itself: that reaches the pods, and some databases ban a client
// that keeps connecting without logging in.
func checkOf(service *corev1.Service, hasKubeProxy bool) atlasv1.HealthCheck {
	switch {
	case service.Spec.HealthCheckNodePort != 0:
		return atlasv1.HealthCheck{Port: int(service.Spec.HealthCheckNodePort), Path: "/healthz"}
	case hasKubeProxy:
		return kubeProxyCheck
	}
	return atlasv1.HealthCheck{}
}

func sourcesOf(service *corev1.Service) (sources []netip.Prefix, _ error) {
	ranges := service.Spec.LoadBalancerSourceRanges
	annotation := strings.TrimSpace(service.Annotations[corev1.AnnotationLoadBalancerSourceRangesKey])
	if len(ranges) == 0 && annotation != "" {
		ranges = strings.Split(annotation, ",")
	}
	for i, text := range ranges {
		prefix, err := netip.ParsePrefix(strings.TrimSpace(text))
		if err != nil {
			return nil, fmt.Errorf("spec.loadBalancerSourceRanges[%d] must be a prefix, such as 192.0.2.0/24", i)
		}
		if prefix.Addr().Is4() {
			sources = append(sources, prefix.Masked())
		}
	}
	if len(ranges) > 0 && len(sources) == 0 {
		return nil, errors.New("spec.loadBalancerSourceRanges must include an IPv4 prefix")
	}
	return sources, nil
}
