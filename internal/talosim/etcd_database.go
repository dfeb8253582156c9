package talosim

import (
	"bytes"
	"encoding/binary"
	"hash/fnv"
)

const (
	pageSize  = 4096
	metaPages = 2
)

// EtcdDatabase returns a database file that holds data. It has the meta pages and the size of a bbolt
// database at the given transaction, but its other pages hold data as is.
func EtcdDatabase(data []byte, transaction uint64) []byte {
	const metaPageFlag, magic, version = 4, 0xED0CDAED, 2
	pages := metaPages + (len(data)+pageSize-1)/pageSize
	file := make([]byte, pages*pageSize)
	order := binary.LittleEndian
	for id := range metaPages {
		page := file[id*pageSize:]
		order.PutUint64(page, uint64(id))
		order.PutUint16(page[8:], metaPageFlag)
		order.PutUint32(page[16:], magic)
		order.PutUint32(page[20:], version)
		order.PutUint32(page[24:], pageSize)
		order.PutUint64(page[56:], uint64(pages))
		order.PutUint64(page[64:], transaction)
		sum := fnv.New64a()
		sum.Write(page[16:72])
		order.PutUint64(page[72:], sum.Sum64())
	}
	copy(file[metaPages*pageSize:], data)
	return file
}

// databaseContents is the inverse of [EtcdDatabase].
func databaseContents(file []byte) []byte {
	return bytes.TrimRight(file[min(len(file), metaPages*pageSize):], "\x00")
}

// database returns the database file of any of the cluster's members.
func (c *cluster) database() []byte { return EtcdDatabase(c.kube.Snapshot(), c.kube.Revision()) }
