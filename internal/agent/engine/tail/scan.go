package tail

import (
	"errors"
	"fmt"
	"os"
	"slices"
	"time"
)

// scan matches the cursors with the files that exist now.
func (r *Reader) scan() error {
	const retries = 3
	err := r.scanOnce()
	for i := 0; i < retries && errors.Is(err, errRotating); i++ {
		err = r.scanOnce()
	}
	if err != nil {
		return fmt.Errorf("follow %s: %w", r.config.Path, err)
	}
	return nil
}

func (r *Reader) scanOnce() error {
	entries, err := r.survey()
	if err != nil {
		return err
	}
	defer func() {
		for _, e := range entries {
			if e.file != nil && e.owner == nil {
				_ = e.file.Close()
			}
		}
	}()
	// Every cursor gets its chance with stronger evidence before any uses weaker evidence.
	for _, holds := range []matcher{isOriginal, isCopy, isShorterCopy} {
		for _, c := range r.cursors {
			if err := r.find(c, entries, holds); err != nil {
				return err
			}
		}
	}
	if err := r.addNewFiles(entries); err != nil {
		return err
	}
	if slices.ContainsFunc(r.cursors, (*cursor).searching) {
		if err := r.confirm(entries); err != nil {
			return err
		}
	}
	r.settle(entries)
	return nil
}

// confirm returns errRotating if the current or rotated files are no longer those in entries. A file
// that is renamed during a listing can be missing from it, and must not be given up.
func (r *Reader) confirm(entries []*entry) error {
	listed := map[fileID]bool{}
	for _, e := range entries {
		listed[idOf(e.info)] = true
	}
	again, err := list(r.config.Path, nil, false)
	for _, e := range again {
		if (e.current || e.rotated) && !listed[idOf(e.info)] {
			return errRotating
		}
	}
	return err
}

// survey refreshes the cursors and lists the files with their owners. In that order, the list includes
// the copy of any file that was found truncated.
func (r *Reader) survey() ([]*entry, error) {
	var known []string
	owners := map[fileID]*cursor{}
	for _, c := range r.cursors {
		if err := c.refresh(); err != nil {
			return nil, err
		}
		known = append(known, c.Path)
		if c.file != nil {
			owners[idOf(c.info)] = c
		}
	}
	entries, err := list(r.config.Path, known, slices.ContainsFunc(r.cursors, (*cursor).searching))
	for _, e := range entries {
		e.owner = owners[idOf(e.info)]
	}
	return entries, err
}

// matcher reports whether e holds the content of c. If so, it has opened e.
type matcher func(c *cursor, e *entry) (bool, error)

func isOriginal(c *cursor, e *entry) (bool, error) {
	// An empty file has no content that would reveal the reuse of its inode by an unrelated one.
	plausible := c.Seen.Size > 0 || e.current || e.rotated || e.path == c.Path
	if e.inode() != c.Inode || !plausible {
		return false, nil
	}
	if err := e.open(); err != nil {
		return false, err
	}
	return c.Seen.matches(e.file)
}

// isCopy recognizes the result of copytruncate, and files whose inodes changed in a reboot or restore.
func isCopy(c *cursor, e *entry) (bool, error) {
	// Another program's log may start with the same short header.
	distinctive := e.rotated || (e.related && c.Seen.Size >= sampleSize)
	plausible := e.path == c.Path || (c.Current && distinctive)
	if c.Seen.Size == 0 || !plausible {
		return false, nil
	}
	if err := e.open(); err != nil {
		return false, err
	}
	return c.Seen.matches(e.file)
}

// isShorterCopy recognizes the result of copytruncate if the file grew between the two steps.
func isShorterCopy(c *cursor, e *entry) (bool, error) {
	if !c.Current || !e.rotated {
		return false, nil
	}
	if err := e.open(); err != nil {
		return false, err
	}
	return c.Seen.extends(e.content), nil
}

// find attaches c, if it has no file, to the oldest one that holds its content.
func (r *Reader) find(c *cursor, entries []*entry, holds matcher) error {
	for _, e := range entries {
		if !c.searching() {
			break
		}
		if e.owner != nil {
			continue
		}
		found, err := holds(c, e)
		if err != nil && !e.isOffLimits(err) {
			return err
		}
		if found {
			if unread := c.forgetAfter(e.content.Size); unread > 0 {
				r.reportLoss(c, unread)
			}
			c.attach(e)
		}
	}
	return nil
}

// isOffLimits reports whether err means that e is an old file that only other users can read. That must
// not keep the current file from being read.
func (e *entry) isOffLimits(err error) bool { return !e.current && errors.Is(err, os.ErrPermission) }

// addNewFiles adds cursors for the current file and for those that came and went since the last scan.
func (r *Reader) addNewFiles(entries []*entry) error {
	var previous *entry // the current file of the last scan
	for _, e := range entries {
		if e.owner != nil && e.owner.Current {
			previous = e
		}
	}
	for _, e := range entries {
		wanted := e.current || (e.info.Size() > 0 && (e.rotated || e.succeeds(previous)))
		if e.owner != nil || !wanted {
			continue
		}
		err := e.open()
		if e.isOffLimits(err) {
			continue
		}
		if err != nil {
			return err
		}
		duplicate, err := e.duplicates(previous)
		if err != nil {
			return err
		}
		if !duplicate {
			c := resumeCursor(position{Path: e.path})
			c.attach(e)
			r.cursors = append(r.cursors, c)
		}
	}
	return nil
}

// succeeds reports whether e was rotated after previous, whose new name reveals the naming scheme.
func (e *entry) succeeds(previous *entry) bool {
	if previous == nil || previous.current {
		return false
	}
	return e.scheme == previous.scheme && !e.info.ModTime().Before(previous.info.ModTime())
}

// duplicates reports whether e is a copy of previous, which has yet to be truncated.
func (e *entry) duplicates(previous *entry) (bool, error) {
	if previous == nil || !previous.current || e.current {
		return false, nil
	}
	c := previous.owner
	if same, err := e.content.matches(c.file); same || err != nil {
		return same, err
	}
	intact, err := c.Seen.matches(c.file)
	if err == nil && !intact {
		err = errRotating
	}
	return false, err
}

// settle records where the files are, removes the finished cursors and sorts the others.
func (r *Reader) settle(entries []*entry) {
	var current *cursor
	order := map[*cursor]int{} // deleted files come first
	for i, e := range entries {
		if e.owner != nil {
			order[e.owner] = i + 1
			e.owner.Path = e.path
			e.owner.listedAt = time.Now()
		}
		if e.current {
			current = e.owner
		}
	}
	if current == nil && !r.missing {
		r.config.Logger.Warnf("%s does not exist; waiting for it", r.config.Path)
	}
	r.missing = current == nil
	var kept []*cursor
	for _, c := range r.cursors {
		// While the path is missing, keep searching: its file system may not be mounted yet.
		if c.searching() && !r.missing {
			r.giveUp(c)
		}
		if c.Current && c != current && !c.searching() {
			c.Current = false
			c.activeAt = time.Now()
		}
		if c.finished() {
			c.detach()
		} else {
			kept = append(kept, c)
		}
	}
	if current != nil {
		current.Current = true
	}
	slices.SortStableFunc(kept, func(a, b *cursor) int { return order[a] - order[b] })
	r.cursors = kept
}

// giveUp ends the search for the content of c. Its buffered lines can still be read.
func (r *Reader) giveUp(c *cursor) {
	if unread := c.forgetAfter(0); unread > 0 || c.Current {
		r.reportLoss(c, unread)
	}
	c.gone = true
	c.Seen.Size = c.bufferEnd()
}
