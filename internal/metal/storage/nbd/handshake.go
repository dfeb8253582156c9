package nbd

import (
	"bufio"
	"encoding/binary"
	"fmt"
	"io"
)

const (
	serverMagic      = 0x4e42444d41474943
	optionMagic      = 0x49484156454f5054
	optionReplyMagic = 0x3e889045565a9
	fixedNewstyle    = 1

	optionGo              = 7
	optionStructuredReply = 8
	optionSetMetaContext  = 10

	replyAck         = 1
	replyInfo        = 3
	replyMetaContext = 4

	infoExport = 0

	allocationContext = "base:allocation"
	bitmapContext     = "qemu:dirty-bitmap:"

	maxOptionReplies = 16
	maxMessage       = 8 << 10
)

// Connect opens an export over conn. If bitmap is not empty, the client maps that dirty bitmap instead of holes.
// To interrupt this or any later call, close conn.
func Connect(conn io.ReadWriter, export, bitmap string) (*Client, error) {
	c := &Client{w: conn, r: bufio.NewReader(conn), hasBitmap: bitmap != "", pending: map[uint64]*request{}}
	if err := c.greet(); err != nil {
		return nil, err
	}
	if _, err := c.option(optionStructuredReply, nil); err != nil {
		return nil, err
	}
	context := allocationContext
	if c.hasBitmap {
		context = bitmapContext + bitmap
	}
	if err := c.selectContext(export, context); err != nil {
		return nil, err
	}
	if err := c.open(export); err != nil {
		return nil, err
	}
	return c, nil
}

func (c *Client) greet() error {
	var greeting struct {
		Server, Option uint64
		Flags          uint16
	}
	if err := c.read(&greeting); err != nil {
		return err
	}
	if greeting.Server != serverMagic || greeting.Option != optionMagic || greeting.Flags&fixedNewstyle == 0 {
		return violation("unknown greeting")
	}
	return c.write(uint32(fixedNewstyle), nil)
}

func (c *Client) selectContext(export, name string) error {
	query := binary.BigEndian.AppendUint32(appendString(nil, export), 1)
	replies, err := c.option(optionSetMetaContext, appendString(query, name))
	if err == nil && len(replies) != 1 {
		return fmt.Errorf("the NBD server does not provide %s", name)
	}
	return err
}

func (c *Client) open(export string) error {
	replies, err := c.option(optionGo, binary.BigEndian.AppendUint16(appendString(nil, export), 0))
	if err != nil {
		return err
	}
	for _, reply := range replies {
		if len(reply) == 12 && binary.BigEndian.Uint16(reply) == infoExport {
			c.size = int64(binary.BigEndian.Uint64(reply[2:]))
		}
	}
	if c.size <= 0 {
		return violation("invalid export size")
	}
	return nil
}

// option sends an option and returns the payloads of the replies that precede its acknowledgment.
func (c *Client) option(option uint32, data []byte) ([][]byte, error) {
	header := struct {
		Magic          uint64
		Option, Length uint32
	}{optionMagic, option, uint32(len(data))}
	if err := c.write(header, data); err != nil {
		return nil, err
	}
	var payloads [][]byte
	for range maxOptionReplies {
		var reply struct {
			Magic                uint64
			Option, Type, Length uint32
		}
		if err := c.read(&reply); err != nil {
			return nil, err
		}
		if reply.Magic != optionReplyMagic || reply.Option != option || reply.Length > maxMessage {
			return nil, violation("invalid reply to an option")
		}
		payload := make([]byte, reply.Length)
		if err := c.readBytes(payload); err != nil {
			return nil, err
		}
		switch reply.Type {
		case replyAck:
			return payloads, nil
		case replyInfo, replyMetaContext:
			payloads = append(payloads, payload)
		default:
			return nil, fmt.Errorf("the NBD server refused option %d with reply %#x", option, reply.Type)
		}
	}
	return nil, violation("too many replies to an option")
}

func appendString(b []byte, s string) []byte {
	return append(binary.BigEndian.AppendUint32(b, uint32(len(s))), s...)
}
