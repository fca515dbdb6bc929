package atomicbatch

import (
	"bytes"
	"cmp"
	"encoding/json/jsontext"
	"errors"
	"io"
	"unicode/utf8"
)

// This file applies JSON merge patches (RFC 7396) to a stream of tokens. It converts no value, so numbers keep all their digits, strings
// keep their escapes, and members keep their order. The package evanphx/json-patch would lose data: it removes null members from the
// objects in an array.

var errNotObject = errors.New("it is not a JSON object")

// allowLoneSurrogates accepts escapes such as \ud83d, which JavaScript writes for a string that was cut inside a character.
var allowLoneSurrogates = jsontext.AllowInvalidUTF8(true)

// patchMember is one member of an object in a patch.
type patchMember struct {
	name    jsontext.Token
	value   jsontext.Value // nil if the member is an object
	members []patchMember  // the members of that object
}

// parsePatch returns the members of a patch. RFC 7396 lets any other JSON value replace the whole document. That is refused, because
// it would let a client erase a document by encoding its patch twice.
func parsePatch(text []byte) ([]patchMember, error) {
	dec, err := openObject(text)
	if err != nil {
		return nil, err
	}
	members, err := readMembers(dec)
	if err != nil {
		return nil, err
	}
	return members, checkEnd(dec)
}

func openObject(text []byte) (*jsontext.Decoder, error) {
	dec := jsontext.NewDecoder(bytes.NewBuffer(text), allowLoneSurrogates)
	if !utf8.Valid(text) || dec.PeekKind() != '{' {
		return nil, errNotObject
	}
	return dec, nil
}

func checkEnd(dec *jsontext.Decoder) error {
	if _, err := dec.ReadToken(); !errors.Is(err, io.EOF) {
		return errors.New("more text follows the object")
	}
	return nil
}

// readMembers reads the object that dec has reached.
func readMembers(dec *jsontext.Decoder) (members []patchMember, err error) {
	if _, err := dec.ReadToken(); err != nil {
		return nil, err
	}
	for {
		name, err := dec.ReadToken()
		if err != nil || name.Kind() == '}' {
			return members, err
		}
		m := patchMember{name: name.Clone()}
		if dec.PeekKind() == '{' {
			m.members, err = readMembers(dec)
		} else {
			m.value, err = dec.ReadValue()
			m.value = m.value.Clone()
		}
		if err != nil {
			return nil, err
		}
		members = append(members, m)
	}
}

// mergePatch returns the patched document without white space. It fails unless the document is a JSON object.
func mergePatch(document []byte, patch []patchMember) ([]byte, error) {
	dec, err := openObject(document)
	if err != nil {
		return nil, err
	}
	var out bytes.Buffer
	if err := mergeObject(jsontext.NewEncoder(&out, allowLoneSurrogates, jsontext.PreserveRawStrings(true)), dec, patch); err != nil {
		return nil, err
	}
	return bytes.TrimSuffix(out.Bytes(), []byte("\n")), checkEnd(dec)
}

// mergeObject writes the object that dec has reached, with the patch applied. New members come last.
func mergeObject(enc *jsontext.Encoder, dec *jsontext.Decoder, patch []patchMember) error {
	unused := make(map[string]*patchMember, len(patch))
	for i := range patch {
		unused[patch[i].name.String()] = &patch[i]
	}
	if _, err := dec.ReadToken(); err != nil {
		return err
	}
	if err := enc.WriteToken(jsontext.BeginObject); err != nil {
		return err
	}
	for {
		name, err := dec.ReadToken()
		if err != nil {
			return err
		}
		if name.Kind() == '}' {
			break
		}
		m := unused[name.String()]
		delete(unused, name.String())
		if err := mergeMember(enc, dec, name.Clone(), m); err != nil {
			return err
		}
	}
	for i := range patch {
		if m := unused[patch[i].name.String()]; m != nil {
			if err := writeMember(enc, m); err != nil {
				return err
			}
		}
	}
	return enc.WriteToken(jsontext.EndObject)
}

// mergeMember writes the member whose value dec has reached. m is nil if the patch does not name that member.
func mergeMember(enc *jsontext.Encoder, dec *jsontext.Decoder, name jsontext.Token, m *patchMember) error {
	if m != nil && m.value == nil && dec.PeekKind() == '{' {
		return cmp.Or(enc.WriteToken(name), mergeObject(enc, dec, m.members))
	}
	old, err := dec.ReadValue()
	switch {
	case err != nil:
		return err
	case m == nil:
		return cmp.Or(enc.WriteToken(name), enc.WriteValue(old))
	}
	return writeMember(enc, m)
}

// writeMember writes a member of the patch that has no object in the document to merge with.
func writeMember(enc *jsontext.Encoder, m *patchMember) error {
	switch {
	case m.value.Kind() == 'n':
		return nil
	case m.value != nil:
		return cmp.Or(enc.WriteToken(m.name), enc.WriteValue(m.value))
	}
	err := cmp.Or(enc.WriteToken(m.name), enc.WriteToken(jsontext.BeginObject))
	for i := 0; i < len(m.members) && err == nil; i++ {
		err = writeMember(enc, &m.members[i])
	}
	return cmp.Or(err, enc.WriteToken(jsontext.EndObject))
}
