package hub

import (
	"time"

	"freehold.dev/freehold/api/meta"
)

// NodeTokenPrefix starts the secret of a [NodeToken], but not a node's own enrollment token.
const NodeTokenPrefix = "fhj_"

// NodeToken lets machines join as new nodes, which inherit the token's labels.
type NodeToken = meta.Resource[NodeTokenSpec, NodeTokenStatus]

// NodeTokenSpec holds the limits of a node token.
type NodeTokenSpec struct {
	ExpiresAt time.Time `json:"expiresAt,omitzero" doc:"When the token expires. Defaults to a day from now; at most a year."`
	MaxUses   int       `json:"maxUses,omitempty" doc:"How many nodes can join. Defaults to 100."`
}

// NodeTokenStatus is the observed state of a node token. It is Ready while another node can join.
type NodeTokenStatus struct {
	meta.Readiness
	Token      string `json:"token,omitempty" doc:"The secret. Returned only when the token is created."`
	Uses       int    `json:"uses" required:"false" doc:"How many nodes have joined, including deleted ones."`
	Unverified bool   `json:"unverified,omitempty" doc:"The token was restored from a backup and may have been revoked. No node can join until its difference is enforced."`
}
