package hub

import (
	"errors"
	"fmt"
	"strings"
)

const maxIDLength = 128

// ValidateID checks a node, stream or action ID: 1 to 128 characters from [A-Za-z0-9._-], not
// starting with "." or "__".
func ValidateID(id string) error {
	switch {
	case id == "":
		return errors.New("must not be empty")
	case len(id) > maxIDLength:
		return fmt.Errorf("must not be longer than %d characters", maxIDLength)
	case id[0] == '.' || strings.HasPrefix(id, "__"):
		return errors.New("must not start with a dot or two underscores")
	}
	for i := range len(id) {
		if !idByte(id[i]) {
			return errors.New("must contain only letters, digits, dots, underscores and hyphens")
		}
	}
	return nil
}

func idByte(b byte) bool {
	switch {
	case ('a' <= b && b <= 'z') || ('A' <= b && b <= 'Z') || ('0' <= b && b <= '9'):
		return true
	}
	return b == '.' || b == '_' || b == '-'
}
