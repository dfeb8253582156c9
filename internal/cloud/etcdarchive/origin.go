package etcdarchive

import (
	"bytes"
	"errors"
	"io"
	"strings"
)

// ErrForeign means that a snapshot was not taken from the expected cluster.
var ErrForeign = errors.New("it is not from this tenant's cluster")

// CheckOrigin reads a snapshot to its end, and returns [ErrForeign] unless it is from the cluster with
// the given bootstrap token, whose form is "ID.SECRET".
//
// Talos keeps that token in a Secret that is named after its ID. The name is part of a key, which etcd
// stores in one piece and unencrypted. Unlike etcd's cluster ID, it survives a restore.
func CheckOrigin(snapshot io.Reader, bootstrapToken string) error {
	id, _, _ := strings.Cut(bootstrapToken, ".")
	search := &searcher{text: []byte("bootstrap-token-" + id)}
	if _, err := io.Copy(search, snapshot); err != nil {
		return err
	}
	if !search.found {
		return ErrForeign
	}
	return nil
}

// searcher looks for text in the data that is written to it.
type searcher struct {
	text   []byte
	window []byte // the last write, preceded by enough earlier data for a match that spans writes
	found  bool
}

func (s *searcher) Write(p []byte) (int, error) {
	kept := copy(s.window, s.window[max(0, len(s.window)-len(s.text)):])
	s.window = append(s.window[:kept], p...)
	s.found = s.found || bytes.Contains(s.window, s.text)
	return len(p), nil
}
