package cloud

// Limits caps what a tenant on VMs can request through its Kubernetes API.
type Limits struct {
	StorageMiB    *int64 `json:"storageMiB,omitempty" doc:"The total size of the tenant's volumes, including retained ones. Defaults to 1 TiB."`
	Volumes       *int64 `json:"volumes,omitempty" doc:"The number of volumes. Defaults to 256."`
	LoadBalancers *int64 `json:"loadBalancers,omitempty" doc:"The number of addresses for Services of type LoadBalancer. Defaults to 8."`
}

// MaxStorageMiB returns StorageMiB or its default.
func (l Limits) MaxStorageMiB() int64 { return limitOr(l.StorageMiB, 1<<20) }

// MaxVolumes returns Volumes or its default.
func (l Limits) MaxVolumes() int64 { return limitOr(l.Volumes, 256) }

// MaxLoadBalancers returns LoadBalancers or its default.
func (l Limits) MaxLoadBalancers() int64 { return limitOr(l.LoadBalancers, 8) }

func limitOr(limit *int64, fallback int64) int64 {
	if limit == nil {
		return fallback
	}
	return *limit
}
