package library

// Fetching reports whether the image is being downloaded.
func (l *Library) Fetching(ref string) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.entries[ref] != nil && l.entries[ref].fetch != nil
}
