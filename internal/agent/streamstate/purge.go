package streamstate

import "fmt"

// LastEntry returns the ID of the newest entry of the buffer, or 0 if there is none.
func (s *Store) LastEntry() (int64, error) { return s.lastID("buffer") }

// PurgeBuffer deletes entries from the buffer, and then forgets all external buffers, whose files it
// leaves alone. It returns the number of discarded messages, even with an error. The stream must not run.
func (s *Store) PurgeBuffer(sel Selection) (int64, error) {
	before, err := s.Backlog()
	if err != nil {
		return 0, err
	}
	_, err = s.take("buffer", sel, func(id int64) error { return s.exec("DELETE FROM buffer WHERE id = ?", id) })
	after, countErr := s.Backlog()
	if countErr != nil {
		return 0, countErr
	}
	messages := max(0, before.Buffer.Messages-after.Buffer.Messages)
	if err != nil {
		return messages, fmt.Errorf("purge the buffer: %w", err)
	}
	external, err := s.ExternalBuffers()
	for _, b := range external {
		depth, _ := b.Depth() // forgetting is also the way out of an unreadable file
		if err := s.ForgetExternal(b.Path); err != nil {
			return messages, fmt.Errorf("forget buffer %s: %w", b.Path, err)
		}
		messages += depth.Messages
	}
	return messages, err
}
