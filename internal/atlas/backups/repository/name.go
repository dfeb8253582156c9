package repository

import (
	"fmt"
	"strconv"
	"strings"
)

// attempt is a random number that identifies one call of Write.
type attempt uint64

func (a attempt) String() string { return fmt.Sprintf("%016x", uint64(a)) }

func parseAttempt(s string) (attempt, bool) {
	n, err := strconv.ParseUint(s, 16, 64)
	return attempt(n), err == nil && attempt(n).String() == s
}

// objectName is never used twice, so a delayed deletion cannot hit newer data.
type objectName struct {
	attempt attempt
	serial  uint64
}

func (n objectName) String() string { return fmt.Sprintf("%s-%d", n.attempt, n.serial) }

func parseObjectName(s string) (objectName, bool) {
	first, second, _ := strings.Cut(s, "-")
	a, ok := parseAttempt(first)
	serial, err := strconv.ParseUint(second, 10, 64)
	return objectName{a, serial}, ok && err == nil
}

// MarshalText implements [encoding.TextMarshaler].
func (n objectName) MarshalText() ([]byte, error) { return []byte(n.String()), nil }

// UnmarshalText implements [encoding.TextUnmarshaler].
func (n *objectName) UnmarshalText(text []byte) error {
	name, ok := parseObjectName(string(text))
	if !ok {
		return fmt.Errorf("invalid object name %q", text)
	}
	*n = name
	return nil
}

// objectSet has a bit for each object, so that the objects of a TiB take about 200 KiB.
type objectSet map[objectName]uint64

func (n objectName) bit() (word objectName, mask uint64) {
	return objectName{n.attempt, n.serial &^ 63}, 1 << (n.serial & 63)
}

func (s objectSet) add(n objectName) {
	word, mask := n.bit()
	s[word] |= mask
}

func (s objectSet) has(n objectName) bool {
	word, mask := n.bit()
	return s[word]&mask != 0
}

func (s objectSet) all(yield func(objectName) bool) {
	for word, bits := range s {
		for i := range uint64(64) {
			if bits&(1<<i) != 0 && !yield(objectName{word.attempt, word.serial + i}) {
				return
			}
		}
	}
}
