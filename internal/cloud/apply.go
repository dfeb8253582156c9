package cloud

import (
	cloudv1 "freehold.dev/freehold/api/cloud"
	"freehold.dev/freehold/internal/kernel/store"
)

// Applies stores the queued, running and recently finished applies, named "<tenant>/<id>". They
// have no spec, because only the apply service writes them.
var Applies = store.Type[struct{}, cloudv1.Apply]{Kind: store.Kind{Name: "apply", Version: 1}}
