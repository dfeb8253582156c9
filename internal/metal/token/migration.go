package token

import (
	"fmt"

	"freehold.dev/freehold/internal/kernel/store"
	"freehold.dev/freehold/internal/metal/vm"
)

// MigrationGrant authorizes the migration of one VM to one host.
type MigrationGrant struct {
	Migration, VM string
	// Destination is the common name of the host's certificate.
	Destination string
}

// CheckMigration returns [ErrForbidden] unless text is an unexpired grant for want that is signed
// by a trusted key.
func (s *Store) CheckMigration(r store.Reader, text string, want MigrationGrant) error {
	keys, err := trustedKeys(r)
	if err != nil {
		return err
	}
	c, _, err := s.verify(text, keys)
	var problem string
	switch {
	case text == "":
		problem = "required by this host"
	case err != nil:
		problem = "malformed, expired, or not signed by a key that this host trusts"
	case MigrationGrant{c.Migration, c.VM, c.Subject} != want:
		problem = fmt.Sprintf("must be issued for migration %s of virtual machine %s to host %s", want.Migration, want.VM, want.Destination)
	default:
		return nil
	}
	return &vm.RejectedError{Err: ErrForbidden, Message: "grant: " + problem}
}
