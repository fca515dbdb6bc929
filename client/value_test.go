package client

import (
	"errors"
	"io"
	"strings"
	"testing"
	"testing/iotest"
)

func TestGetOne(t *testing.T) {
	c, _ := newScriptedClient(t, step{status: 200, body: "milk"}, step{status: 300, body: listOfTwo}, step{status: 404})
	if v, err := c.GetOne(t.Context(), key, Read{}); err != nil || string(v.Data) != "milk" {
		t.Errorf("one value: %+v, %v", v, err)
	}
	_, err := c.GetOne(t.Context(), key, Read{})
	if !errors.Is(err, ErrSiblings) || !strings.Contains(err.Error(), "get b/k: 2 siblings") || IsNotFound(err) {
		t.Errorf("two values: %v", err)
	}
	if _, err := c.GetOne(t.Context(), key, Read{}); !IsNotFound(err) {
		t.Errorf("no value: %v", err)
	}
}

func TestGetMerged(t *testing.T) {
	enough := errors.New("enough")
	c, _ := newScriptedClient(t, step{status: 200, body: "milk"}, step{status: 300, body: listOfTwo}, step{status: 404})
	merge := func(all []Sibling) (Value, error) { return all[0].Value, enough }
	if v, err := c.GetMerged(t.Context(), key, merge, Read{}); err != nil || string(v.Data) != "milk" {
		t.Errorf("one value: %+v, %v", v, err)
	}
	if v, err := c.GetMerged(t.Context(), key, merge, Read{}); err != enough || string(v.Data) != "milk" { //nolint:errorlint // unwrapped
		t.Errorf("two values: %+v, %v", v, err)
	}
	if _, err := c.GetMerged(t.Context(), key, merge, Read{}); !IsNotFound(err) {
		t.Errorf("no value: %v", err)
	}
}

func TestReadValue(t *testing.T) {
	v, err := ReadValue(iotest.OneByteReader(strings.NewReader("milk")))
	if back, readErr := io.ReadAll(v.Reader()); err != nil || readErr != nil || string(back) != "milk" {
		t.Errorf("%q, %v, %v", back, err, readErr)
	}
	if _, err := ReadValue(iotest.ErrReader(io.ErrUnexpectedEOF)); !errors.Is(err, io.ErrUnexpectedEOF) {
		t.Errorf("a reader that fails: %v", err)
	}
	endless := iotest.DataErrReader(io.MultiReader(strings.NewReader(strings.Repeat("x", MaxValue)), strings.NewReader("x")))
	if _, err := ReadValue(endless); err == nil || !strings.Contains(err.Error(), "in parts") {
		t.Errorf("a reader with too much data: %v", err)
	}
}
