package skeleton

import (
	"bufio"
	"bytes"
	"errors"
	"io"
	"testing"
	"testing/iotest"

	"pgregory.net/rapid"
)

func TestFramesReadByteByByte(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		count := rapid.IntRange(0, 20).Draw(t, "frames")
		sent := make([]frame, 0, count)
		var stream []byte
		for range count {
			f := frame{
				kind:  kind(rapid.IntRange(0, int(kindPutSync)).Draw(t, "kind")),
				id:    rapid.Uint32().Draw(t, "id"),
				key:   rapid.SliceOfN(rapid.Byte(), 0, 40).Draw(t, "key"),
				value: rapid.SliceOfN(rapid.Byte(), 0, 300).Draw(t, "value"),
			}
			sent = append(sent, f)
			stream = appendFrame(stream, f)
		}
		r := bufio.NewReaderSize(iotest.OneByteReader(bytes.NewReader(stream)), rapid.IntRange(headerSize+340, 1000).Draw(t, "buffer"))
		for _, want := range sent {
			got, err := readFrame(r)
			if err != nil || got.kind != want.kind || got.id != want.id || !bytes.Equal(got.key, want.key) || !bytes.Equal(got.value, want.value) {
				t.Fatalf("got %+v, %v; want %+v", got, err, want)
			}
		}
		if _, err := readFrame(r); !errors.Is(err, io.EOF) {
			t.Fatalf("after the last frame: %v", err)
		}
	})
}

func FuzzFrames(f *testing.F) {
	f.Add(appendFrame(nil, frame{kind: kindPut, id: 7, key: []byte("k"), value: []byte("v")}))
	f.Add([]byte{0xff, 0xff, 0xff, 0xff})
	f.Add([]byte{7, 0, 0, 0, 1, 0, 0, 0, 0, 0xff, 0xff})
	f.Fuzz(func(t *testing.T, stream []byte) {
		r := bufio.NewReader(bytes.NewReader(stream))
		for n := 0; ; n++ {
			if _, err := readFrame(r); err != nil {
				return
			}
			if n > len(stream) {
				t.Fatal("more frames than bytes")
			}
		}
	})
}
