package repository

import (
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"math/rand/v2"
	"strconv"
	"strings"
)

// attempt identifies one call of Write. Its low bits are random. The others derive from the backup's name, so
// that what a crash has left behind can be attributed to that backup.
type attempt uint64

const randomBits attempt = 1<<44 - 1

func attemptPrefix(id ID) attempt {
	sum := sha256.Sum256([]byte(id.Name))
	return attempt(binary.BigEndian.Uint64(sum[:])) &^ randomBits
}

func newAttempt(id ID) attempt { return attemptPrefix(id) | rand.N(randomBits) }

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

// ObjectSet has a bit for each object, so that the objects of a TiB take about 200 KiB.
type ObjectSet map[objectName]uint64

func (n objectName) bit() (word objectName, mask uint64) {
	return objectName{n.attempt, n.serial &^ 63}, 1 << (n.serial & 63)
}

func (s ObjectSet) add(n objectName) {
	word, mask := n.bit()
	s[word] |= mask
}

func (s ObjectSet) has(n objectName) bool {
	word, mask := n.bit()
	return s[word]&mask != 0
}

// Intersect returns the objects that are in both sets.
func (s ObjectSet) Intersect(other ObjectSet) ObjectSet {
	both := ObjectSet{}
	for name := range s.all {
		if other.has(name) {
			both.add(name)
		}
	}
	return both
}

func (s ObjectSet) without(other ObjectSet) ObjectSet {
	rest := ObjectSet{}
	for word, bits := range s {
		if left := bits &^ other[word]; left != 0 {
			rest[word] = left
		}
	}
	return rest
}

func (s ObjectSet) all(yield func(objectName) bool) {
	for word, bits := range s {
		for i := range uint64(64) {
			if bits&(1<<i) != 0 && !yield(objectName{word.attempt, word.serial + i}) {
				return
			}
		}
	}
}
