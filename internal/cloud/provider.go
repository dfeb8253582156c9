package cloud

import (
	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/kernel/store"
)

// Provider is the stored description of a provider module. The server writes it at startup.
type Provider = store.Resource[cloudv1.ProviderSpec, cloudv1.ProviderStatus]

// Providers accesses stored providers.
var Providers = store.Type[cloudv1.ProviderSpec, cloudv1.ProviderStatus]{Kind: store.Kind{Name: "provider", Version: 1}}
