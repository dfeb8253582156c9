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
	for _, holds := range []matcher{isOriginal, isExactArchive, isCopy, isLongerArchive, isShorterCopy, hasInode, isNewArchive} {
		for _, c := range r.cursors {
			if err := r.find(c, entries, holds); err != nil {
				return err
			}
		}
	}
	if err := r.addNewFiles(entries); err != nil {
		return err
	}
	r.settle(entries)
	if !r.missing {
		r.archives.prune()
	}
	return nil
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
	entries, err := listStable(r.config.Path, known, slices.ContainsFunc(r.cursors, (*cursor).searching))
	for _, e := range entries {
		e.catalog = &r.archives
		e.owner = owners[idOf(e.info)]
	}
	return entries, err
}

// matcher reports whether e holds the content of c. If so, it has opened e.
type matcher func(c *cursor, e *entry) (bool, error)

func isOriginal(c *cursor, e *entry) (bool, error) {
	if c.Seen.Size == 0 || e.inode() != c.Inode || e.decode != nil {
		return false, nil
	}
	if err := e.open(); err != nil {
		return false, err
	}
	return e.file.startsWith(c.Seen)
}

// isCopy recognizes the result of copytruncate, and files whose inodes changed in a reboot or restore.
func isCopy(c *cursor, e *entry) (bool, error) {
	// Another program's log may start with the same short header.
	distinctive := e.rotated || (e.related && c.Seen.Size >= sampleSize)
	plausible := e.path == c.Path || (c.Current && distinctive)
	if c.Seen.Size == 0 || !plausible || e.decode != nil {
		return false, nil
	}
	if err := e.open(); err != nil {
		return false, err
	}
	return e.file.startsWith(c.Seen)
}

// mayBeArchive reports whether e is an archive that could hold the content of c. If so, it has opened e.
func mayBeArchive(c *cursor, e *entry) (bool, error) {
	if c.Seen.Size == 0 || e.decode == nil {
		return false, nil
	}
	if err := e.open(); err != nil {
		return false, err
	}
	return !c.Current || !e.claimed(), nil
}

// isExactArchive recognizes a file that was compressed as it was last seen.
func isExactArchive(c *cursor, e *entry) (bool, error) {
	possible, err := mayBeArchive(c, e)
	return possible && c.Seen.equal(e.content), err
}

// isLongerArchive recognizes a file that grew before it was compressed.
func isLongerArchive(c *cursor, e *entry) (bool, error) {
	if possible, err := mayBeArchive(c, e); !possible {
		return false, err
	}
	return e.file.startsWith(c.Seen)
}

// isShorterCopy recognizes the result of copytruncate if the file grew between the two steps.
func isShorterCopy(c *cursor, e *entry) (bool, error) {
	if !c.Current || !e.rotated {
		return false, nil
	}
	if err := e.open(); err != nil {
		return false, err
	}
	return !e.claimed() && c.Seen.extends(e.content), nil
}

// hasInode recognizes a file that was empty. It has no content that would reveal the reuse of its inode.
func hasInode(c *cursor, e *entry) (bool, error) {
	plausible := e.current || e.rotated || e.path == c.Path
	if c.Seen.Size > 0 || e.inode() != c.Inode || !plausible || e.decode != nil {
		return false, nil
	}
	err := e.open()
	return err == nil, err
}

// isNewArchive recognizes the compressed form of a current file that was empty.
func isNewArchive(c *cursor, e *entry) (bool, error) {
	if c.Seen.Size > 0 || !c.Current || e.decode == nil {
		return false, nil
	}
	err := e.open()
	return err == nil && !e.claimed(), err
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
				r.reportVanished(c, unread)
			}
			r.attach(c, e)
		}
	}
	return nil
}

func (r *Reader) attach(c *cursor, e *entry) {
	if e.archive != nil && e.archive.Damaged && !e.claimed() {
		r.reportLoss(true, fmt.Sprintf("%s is damaged, and only its first %d bytes can be read", e.path, e.content.Size))
	}
	c.attach(e)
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
		if err := r.claimIfOpen(e, entries); err != nil {
			return err
		}
		if e.claimed() {
			continue
		}
		duplicate, err := e.duplicates(previous)
		if err != nil {
			return err
		}
		if !duplicate {
			c := resumeCursor(position{Path: e.path})
			r.attach(c, e)
			r.cursors = append(r.cursors, c)
		}
	}
	return nil
}

// claimIfOpen claims e if it is the archive of a deleted file that is still open. The cursor stays with
// that file, to which a program may still write.
func (r *Reader) claimIfOpen(e *entry, entries []*entry) (err error) {
	if e.archive == nil || e.content.Size == 0 {
		return nil
	}
	for _, c := range r.cursors {
		if e.claimed() || err != nil {
			break
		}
		_, plain := c.file.(plainFile)
		if plain && !slices.ContainsFunc(entries, func(listed *entry) bool { return listed.owner == c }) {
			e.archive.Claimed, err = c.file.startsWith(e.content)
		}
	}
	return err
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
	if same, err := c.file.startsWith(e.content); same || err != nil {
		return same, err
	}
	intact, err := c.file.startsWith(c.Seen)
	if err == nil && !intact {
		err = errRotating
	}
	return false, err
}

// settle records where the files are, removes the finished cursors and sorts the others.
func (r *Reader) settle(entries []*entry) {
	var current *cursor
	order := map[*cursor]int{}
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
	for i, c := range r.cursors {
		if order[c] == 0 && i > 0 {
			order[c] = order[r.cursors[i-1]] // a deleted file keeps its place
		}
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
		r.reportVanished(c, unread)
	}
	c.gone = true
	c.Seen.Size = c.bufferEnd()
}
