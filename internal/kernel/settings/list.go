package settings

import (
	"encoding/csv"
	"strings"
)

// List is a setting with several values.
type List []string

// UnmarshalText parses an environment variable like a flag: as comma-separated values, with double
// quotes around those that contain a comma.
func (l *List) UnmarshalText(text []byte) (err error) {
	*l = nil
	if len(text) > 0 {
		*l, err = csv.NewReader(strings.NewReader(string(text))).Read()
	}
	return err
}
