package etcdarchive

import (
	"encoding/binary"
	"errors"
	"slices"
	"strings"
)

// The layout of bbolt's leaf pages: a header, a descriptor for each element, and then the keys and values.
const (
	pageHeaderSize = 16
	flagsOffset    = 8
	countOffset    = 10
	leafPageFlag   = 2
	// A descriptor has four 32-bit fields: flags, the distance to the key, and the sizes of the key and the value.
	descriptorSize = 16
	// The value of an inline bucket is a header and a leaf page.
	bucketHeaderSize = 16
)

// leaf is a leaf page. Its elements are sorted by key.
type leaf struct {
	header   []byte
	elements []element
}

type element struct {
	flags uint32
	key   string
	value []byte
}

func parseLeaf(page []byte) (*leaf, error) {
	order := binary.LittleEndian
	if len(page) < pageHeaderSize || order.Uint16(page[flagsOffset:]) != leafPageFlag {
		return nil, errors.New("it is not a leaf page")
	}
	count := int(order.Uint16(page[countOffset:]))
	if pageHeaderSize+count*descriptorSize > len(page) {
		return nil, errors.New("it has too many elements")
	}
	l := &leaf{header: page[:pageHeaderSize]}
	data := page[pageHeaderSize+count*descriptorSize:]
	for i := range count {
		descriptor := page[pageHeaderSize+i*descriptorSize:]
		keySize := int64(order.Uint32(descriptor[8:]))
		size := keySize + int64(order.Uint32(descriptor[12:]))
		contiguous := order.Uint32(descriptor[4:]) == uint32(len(descriptor)-len(data))
		if !contiguous || size > int64(len(data)) {
			return nil, errors.New("an element is out of place")
		}
		l.elements = append(l.elements, element{flags: order.Uint32(descriptor), key: string(data[:keySize]), value: data[keySize:size]})
		data = data[size:]
	}
	return l, nil
}

func (l *leaf) search(key string) (int, bool) {
	return slices.BinarySearchFunc(l.elements, key, func(e element, key string) int { return strings.Compare(e.key, key) })
}

// get returns the value of key, or nil.
func (l *leaf) get(key string) []byte {
	i, found := l.search(key)
	if !found {
		return nil
	}
	return l.elements[i].value
}

func (l *leaf) put(key string, value []byte) {
	i, found := l.search(key)
	if !found {
		l.elements = slices.Insert(l.elements, i, element{key: key})
	}
	l.elements[i].value = value
}

// encode returns the page without padding.
func (l *leaf) encode() []byte {
	order := binary.LittleEndian
	page := slices.Clone(l.header)
	order.PutUint16(page[countOffset:], uint16(len(l.elements)))
	var data []byte
	for i, e := range l.elements {
		page = order.AppendUint32(page, e.flags)
		page = order.AppendUint32(page, uint32((len(l.elements)-i)*descriptorSize+len(data)))
		page = order.AppendUint32(page, uint32(len(e.key)))
		page = order.AppendUint32(page, uint32(len(e.value)))
		data = append(data, e.key...)
		data = append(data, e.value...)
	}
	return append(page, data...)
}
