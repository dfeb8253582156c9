package talosim

import (
	"bytes"
	"encoding/binary"
	"hash/fnv"
)

const (
	pageSize  = 4096
	metaPages = 2
	// dataOffset follows the root page.
	dataOffset = (metaPages + 1) * pageSize
)

// EtcdDatabase returns a database file that holds data. It has the meta pages, the root page and the
// size of a bbolt database at the given transaction, but its other pages hold data as is.
func EtcdDatabase(data []byte, transaction uint64) []byte {
	const metaPageFlag, magic, version = 4, 0xED0CDAED, 2
	pages := (dataOffset + len(data) + pageSize - 1) / pageSize
	file := make([]byte, pages*pageSize)
	order := binary.LittleEndian
	for id := range metaPages {
		page := file[id*pageSize:]
		order.PutUint64(page, uint64(id))
		order.PutUint16(page[8:], metaPageFlag)
		order.PutUint32(page[16:], magic)
		order.PutUint32(page[20:], version)
		order.PutUint32(page[24:], pageSize)
		order.PutUint64(page[32:], metaPages)
		order.PutUint64(page[56:], uint64(pages))
		order.PutUint64(page[64:], transaction)
		sum := fnv.New64a()
		sum.Write(page[16:72])
		order.PutUint64(page[72:], sum.Sum64())
	}
	writeRootPage(file[metaPages*pageSize:])
	copy(file[dataOffset:], data)
	return file
}

// writeRootPage writes a leaf whose only element is the empty, inline bucket "meta".
func writeRootPage(page []byte) {
	const leafPageFlag, bucketFlag, name = 2, 1, "meta"
	order := binary.LittleEndian
	order.PutUint64(page, metaPages)
	order.PutUint16(page[8:], leafPageFlag)
	order.PutUint16(page[10:], 1)
	for i, field := range []uint32{bucketFlag, 16, uint32(len(name)), 32} {
		order.PutUint32(page[16+4*i:], field)
	}
	copy(page[32:], name)
	bucket := page[32+len(name):]
	order.PutUint16(bucket[16+8:], leafPageFlag)
}

// databaseContents is the inverse of [EtcdDatabase].
func databaseContents(file []byte) []byte {
	return bytes.TrimRight(file[min(len(file), dataOffset):], "\x00")
}

// database returns the database file of any of the cluster's members.
func (c *cluster) database() []byte { return EtcdDatabase(c.kube.Snapshot(), c.kube.Revision()) }
