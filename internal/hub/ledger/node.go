package ledger

import (
	"crypto/rand"
	"crypto/sha256"
	"crypto/subtle"
	"encoding/base64"
	"encoding/hex"
	"errors"
	"slices"
	"time"

	agentv1 "freehold.dev/freehold/api/agent"
	hubv1 "freehold.dev/freehold/api/hub"
	"freehold.dev/freehold/internal/hub"
	"freehold.dev/freehold/internal/kernel/store"
)

// NewEnrollment generates an enrollment token and its record. ttl defaults to [hub.EnrollmentTTL].
func (l *Ledger) NewEnrollment(ttl time.Duration) (token string, e hub.Enrollment) {
	if ttl <= 0 {
		ttl = hub.EnrollmentTTL
	}
	var secret [24]byte
	_, _ = rand.Read(secret[:])
	token = "fhe_" + base64.RawURLEncoding.EncodeToString(secret[:])
	return token, hub.Enrollment{Hash: hashOf(token), ExpiresAt: l.now().Add(ttl)}
}

// NonExpiringEnrollment returns the record of a token for a machine that may first start at any time.
func NonExpiringEnrollment(token string) hub.Enrollment {
	return hub.Enrollment{Hash: hashOf(token), NonExpiring: true}
}

func hashOf(token string) string {
	sum := sha256.Sum256([]byte(token))
	return hex.EncodeToString(sum[:])
}

// RegisterNode creates a pending node. Errors: [hub.ErrNodeExists], [hub.ValidationError].
func (l *Ledger) RegisterNode(tx store.Tx, id string, labels map[string]string, e hub.Enrollment) (*hub.Node, error) {
	if err := hubv1.ValidateID(id); err != nil {
		return nil, hub.Invalid("node_id", "%s", err)
	}
	node := &hub.Node{}
	node.Name = id
	node.Labels = labels
	node.Finalizers = []string{hub.NodeFinalizer}
	node.Status = hub.NodeStatus{Presence: hubv1.PresencePending, Since: l.now(), Enrollment: &e}
	err := hub.Nodes.Create(tx, node)
	if errors.Is(err, store.ErrExists) {
		return nil, hub.ErrNodeExists
	}
	return node, err
}

// RenewEnrollment replaces a node's enrollment token. The current agent stays enrolled until the
// token is used. Errors: [hub.NotFoundError], [hub.ErrNodeDeleting].
func (l *Ledger) RenewEnrollment(tx store.Tx, id string, e hub.Enrollment) (*hub.Node, error) {
	node, err := l.Node(tx, id)
	if err != nil {
		return nil, err
	}
	if node.Deleting() {
		return nil, hub.ErrNodeDeleting
	}
	node.Status.Enrollment = &e
	return node, hub.Nodes.Update(tx, node)
}

// Enroll binds a node to an agent's key. It resets the boot and report cursor, blocks unconfirmed
// restarts and clears any identity conflict. A signed retry with the same token and key keeps the
// credential. The caller must validate req, including any signature.
//
// Errors: [hub.ErrInvalidEnrollment], [hub.ErrNodeDeleting].
func (l *Ledger) Enroll(tx store.Tx, req *agentv1.EnrollRequest) (*hub.Node, error) {
	node, err := hub.Nodes.Get(tx, req.NodeID)
	if errors.Is(err, store.ErrNotFound) {
		return nil, hub.ErrInvalidEnrollment
	}
	if err != nil {
		return nil, err
	}
	e := node.Status.Enrollment
	now := l.now()
	switch {
	case e == nil || subtle.ConstantTimeCompare([]byte(e.Hash), []byte(hashOf(req.EnrollmentToken))) == 0:
		return nil, hub.ErrInvalidEnrollment
	case !e.NonExpiring && !now.Before(e.ExpiresAt):
		return nil, hub.ErrInvalidEnrollment
	case e.UsedBy != "" && (e.UsedBy != req.PublicKey || req.Signature == ""):
		return nil, hub.ErrInvalidEnrollment
	case node.Deleting():
		return nil, hub.ErrNodeDeleting
	case e.UsedBy != "":
		// This is a retry after a lost response, possibly from a later boot.
		boot := hub.Boot{ID: req.BootID, Seq: req.BootSeq}
		if boot.Seq > node.Status.Boot.Seq {
			node.Status.SetBoot(boot, now)
		}
		return node, hub.Nodes.Update(tx, node)
	}
	return node, l.enroll(tx, node, req)
}

func (l *Ledger) enroll(tx store.Tx, node *hub.Node, req *agentv1.EnrollRequest) error {
	nt, err := l.begin(tx, node)
	if err != nil {
		return err
	}
	open, err := nt.openIntents()
	if err != nil {
		return err
	}
	for _, o := range open {
		if o.Status.HandleReenrollment(nt.now) {
			o.changed = true
		}
	}
	nt.cursor = hub.Cursor{}
	nt.cursorChanged = true
	st := &node.Status
	knownKey := st.Credential != nil && st.Credential.PublicKey == req.PreviousKey
	if req.PreviousKey != "" && !knownKey {
		if err := nt.markForeign(); err != nil {
			return err
		}
	}
	st.Enrollment.UsedBy = req.PublicKey
	if st.Enrollment.NonExpiring {
		st.Enrollment.NonExpiring = false
		st.Enrollment.ExpiresAt = nt.now.Add(hub.EnrollmentTTL)
	}
	if err := markReplaced(tx, st.Credential, nt.now); err != nil {
		return err
	}
	st.Credential = &hub.Credential{ID: l.cfg.NewID(), PublicKey: req.PublicKey, EnrolledAt: nt.now}
	st.SetBoot(hub.Boot{ID: req.BootID, Seq: req.BootSeq}, nt.now)
	st.AgentVersion = req.AgentVersion
	st.ProtocolVersion = req.ProtocolVersion
	st.Capabilities = req.Capabilities
	st.AgentLabels = req.Labels
	if idx := conflictIndex(node); idx >= 0 {
		st.Conditions = slices.Delete(st.Conditions, idx, idx+1)
	}
	st.Connecting = true
	if err := nt.setPresence(tx, node, hubv1.PresenceOffline); err != nil {
		return err
	}
	return nt.save(tx)
}

// markForeign sets [hub.StreamSpec.Foreign] on all streams, and drops what the previous agent reported.
func (nt *nodeTxn) markForeign() error {
	all, err := nt.allStreams()
	if err != nil {
		return err
	}
	for _, s := range all {
		s.Spec.Foreign = true
		s.Status.Observed = nil
		s.changed = true
	}
	return nil
}

// BootInfo describes an agent that requests a session.
type BootInfo struct {
	Boot            hub.Boot
	AgentVersion    string
	ProtocolVersion int
	Capabilities    []string
}

// NewBoot records a boot as the node's latest. It is idempotent.
//
// Errors: [hub.ErrNotEnrolled], [hub.ErrSessionSuperseded], [hub.ErrIdentityConflict]. After the
// last two, the caller may call [Ledger.RecordConflict] in a separate transaction.
func (l *Ledger) NewBoot(tx store.Tx, id, credential string, info BootInfo) (*hub.Node, error) {
	node, err := agentNode(tx, id)
	if err != nil {
		return nil, err
	}
	st := &node.Status
	switch newest := st.Boot; {
	case st.Credential == nil || st.Credential.ID != credential:
		return nil, hub.ErrNotEnrolled
	case info.Boot.Seq < newest.Seq:
		return nil, hub.ErrSessionSuperseded
	case info.Boot.Seq == newest.Seq && info.Boot != newest:
		return nil, hub.ErrIdentityConflict
	}
	st.SetBoot(info.Boot, l.now())
	st.AgentVersion = info.AgentVersion
	st.ProtocolVersion = info.ProtocolVersion
	st.Capabilities = info.Capabilities
	return node, hub.Nodes.Update(tx, node)
}
