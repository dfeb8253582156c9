package sqlstore

import (
	"cmp"
	"encoding/binary"
	"fmt"
	"maps"
	"slices"
	"time"

	"freehold.dev/freehold/internal/kernel/store"
)

// term is an index entry: a label, or a value of one of the kind's indexes.
type term struct{ field, value string }

func (t term) compare(u term) int {
	return cmp.Or(cmp.Compare(t.field, u.field), cmp.Compare(t.value, u.value))
}

func labelField(key string) string  { return "label:" + key }
func indexField(name string) string { return "index:" + name }

// record is the stored form of an object. It includes the index terms that the object was written
// with, because an index function may have changed since.
type record struct {
	version    int
	object     *store.Object
	indexTerms []term
}

// storedRecord is a record with its row ID.
type storedRecord struct {
	record
	id int64
}

// terms returns the label and index terms, sorted.
func (r *record) terms() []term {
	terms := make([]term, 0, len(r.object.Labels)+len(r.indexTerms))
	for k, v := range r.object.Labels {
		terms = append(terms, term{labelField(k), v})
	}
	terms = append(terms, r.indexTerms...)
	slices.SortFunc(terms, term.compare)
	return terms
}

// operation is the type of a change. Its values are stored in the log.
type operation byte

const (
	created operation = iota + 1
	updated
	deleted
)

// change is the net effect of a transaction on one object. The previous labels and terms determine
// which watchers matched the object before.
type change struct {
	op operation
	record
	previousLabels map[string]string
	previousTerms  []term
}

// Numbers, lengths and counts are encoded as unsigned varints. Strings are length-prefixed, maps
// are sorted pairs, and times are Unix microseconds, or 0 if unset.

func (r *record) encode(b []byte) []byte {
	o := r.object
	b = binary.AppendUvarint(b, uint64(r.version))
	b = appendString(b, o.Kind)
	b = appendString(b, o.Name)
	b = appendString(b, o.UID)
	b = binary.AppendUvarint(b, uint64(o.Revision))
	b = binary.AppendUvarint(b, uint64(o.Generation))
	b = appendTime(b, o.CreatedAt)
	b = appendTime(b, o.UpdatedAt)
	if o.DeletionTimestamp == nil {
		b = binary.AppendUvarint(b, 0)
	} else {
		b = appendTime(b, *o.DeletionTimestamp)
	}
	b = binary.AppendUvarint(b, uint64(len(o.Finalizers)))
	for _, f := range o.Finalizers {
		b = appendString(b, f)
	}
	b = appendMap(b, o.Labels)
	b = appendMap(b, o.Annotations)
	b = appendTerms(b, r.indexTerms)
	b = appendString(b, o.Spec)
	return appendString(b, o.Status)
}

// encodeChanges appends the changes to b.
func encodeChanges(b []byte, changes []change) []byte {
	b = binary.AppendUvarint(b, uint64(len(changes)))
	for i := range changes {
		c := &changes[i]
		b = append(b, byte(c.op))
		b = c.encode(b)
		b = appendMap(b, c.previousLabels)
		b = appendTerms(b, c.previousTerms)
	}
	return b
}

func appendString[S ~string | ~[]byte](b []byte, s S) []byte {
	return append(binary.AppendUvarint(b, uint64(len(s))), s...)
}

func appendTime(b []byte, t time.Time) []byte {
	return binary.AppendUvarint(b, uint64(t.UnixMicro()))
}

func appendMap(b []byte, m map[string]string) []byte {
	b = binary.AppendUvarint(b, uint64(len(m)))
	for _, k := range slices.Sorted(maps.Keys(m)) {
		b = appendString(appendString(b, k), m[k])
	}
	return b
}

func appendTerms(b []byte, terms []term) []byte {
	b = binary.AppendUvarint(b, uint64(len(terms)))
	for _, t := range terms {
		b = appendString(appendString(b, t.field), t.value)
	}
	return b
}

var errCorrupt = fmt.Errorf("%w: a record cannot be decoded", store.ErrCorrupt)

// decodeRecord is the inverse of record.encode. Spec and Status alias data.
func decodeRecord(data []byte) (record, error) {
	d := decoder{rest: data}
	r := d.record()
	return r, d.end()
}

// decodeChanges is the inverse of encodeChanges. Specs and statuses alias data.
func decodeChanges(data []byte) ([]change, error) {
	d := decoder{rest: data}
	changes := make([]change, d.count())
	for i := range changes {
		changes[i] = change{op: operation(d.byte()), record: d.record(), previousLabels: d.pairs(), previousTerms: d.terms()}
	}
	return changes, d.end()
}

// decoder consumes rest. After malformed input it returns zero values, and end reports the error.
type decoder struct {
	rest    []byte
	corrupt bool
}

func (d *decoder) end() error {
	if d.corrupt || len(d.rest) > 0 {
		return errCorrupt
	}
	return nil
}

func (d *decoder) fail() { d.rest, d.corrupt = nil, true }

func (d *decoder) byte() byte {
	if len(d.rest) == 0 {
		d.fail()
		return 0
	}
	b := d.rest[0]
	d.rest = d.rest[1:]
	return b
}

func (d *decoder) number() int64 {
	n, size := binary.Uvarint(d.rest)
	if size <= 0 {
		d.fail()
		return 0
	}
	d.rest = d.rest[size:]
	return int64(n)
}

// count reads a length, which cannot exceed the number of remaining bytes.
func (d *decoder) count() int {
	n := d.number()
	if n < 0 || n > int64(len(d.rest)) {
		d.fail()
		return 0
	}
	return int(n)
}

func (d *decoder) bytes() []byte {
	n := d.count()
	if n == 0 {
		return nil
	}
	b := d.rest[:n:n]
	d.rest = d.rest[n:]
	return b
}

func (d *decoder) string() string { return string(d.bytes()) }

func (d *decoder) time() time.Time { return time.UnixMicro(d.number()).UTC() }

func (d *decoder) pairs() map[string]string {
	n := d.count()
	if n == 0 {
		return nil
	}
	m := make(map[string]string, n)
	for range n {
		k := d.string()
		m[k] = d.string()
	}
	return m
}

func (d *decoder) terms() []term {
	n := d.count()
	if n == 0 {
		return nil
	}
	terms := make([]term, n)
	for i := range terms {
		terms[i] = term{field: d.string(), value: d.string()}
	}
	return terms
}

func (d *decoder) record() record {
	r := record{version: int(d.number()), object: &store.Object{}}
	if r.version < 1 {
		d.fail()
	}
	o := r.object
	o.Kind = d.string()
	o.Name = d.string()
	o.UID = d.string()
	o.Revision = d.number()
	o.Generation = d.number()
	o.CreatedAt = d.time()
	o.UpdatedAt = d.time()
	if t := d.number(); t != 0 {
		at := time.UnixMicro(t).UTC()
		o.DeletionTimestamp = &at
	}
	if n := d.count(); n > 0 {
		o.Finalizers = make([]string, n)
		for i := range o.Finalizers {
			o.Finalizers[i] = d.string()
		}
	}
	o.Labels = d.pairs()
	o.Annotations = d.pairs()
	r.indexTerms = d.terms()
	o.Spec = d.bytes()
	o.Status = d.bytes()
	return r
}

// ValidObject reports whether data is a well-formed value for the named row of the objects table.
func ValidObject(kind, name string, data []byte) bool {
	rec, err := decodeRecord(data)
	return err == nil && rec.object.Kind == kind && rec.object.Name == name && checkJSON(rec.object) == nil
}

// ValidChanges reports whether data is a well-formed value of the log table.
func ValidChanges(data []byte) bool {
	changes, err := decodeChanges(data)
	return err == nil && !slices.ContainsFunc(changes, func(c change) bool { return checkJSON(c.object) != nil })
}
