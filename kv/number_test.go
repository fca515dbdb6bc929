package kv

import (
	"errors"
	"math"
	"strconv"
	"testing"

	"pgregory.net/rapid"

	"github.com/starling-kv/starling/internal/base/wire"
)

func TestParseNumber(t *testing.T) {
	for _, tt := range []struct {
		text string
		want Number
		err  error
	}{
		{"0", Number{}, nil},
		{"-7", Number{Whole: -7}, nil},
		{"576460752303423488", Number{Whole: 1 << 59}, nil},
		{"-576460752303423488", Number{Whole: -1 << 59}, nil},
		{"576460752303423489", Number{}, ErrNumberRange},
		{"99999999999999999999", Number{}, ErrNumberRange},
		{"12.5", Number{Fraction: 12.5}, nil},
		{"-1e3", Number{Fraction: -1000}, nil},
		{"-0.0", Number{}, nil},
		{"1e400", Number{}, ErrNumberRange},
		{"", Number{}, ErrNotNumber},
		{"-", Number{}, ErrNotNumber},
		{"007", Number{}, ErrNotNumber},
		{"+7", Number{}, ErrNotNumber},
		{" 7", Number{}, ErrNotNumber},
		{"7\n", Number{}, ErrNotNumber},
		{"0x10", Number{}, ErrNotNumber},
		{"1_000", Number{}, ErrNotNumber},
		{".5", Number{}, ErrNotNumber},
		{"1,2", Number{}, ErrNotNumber},
		{"NaN", Number{}, ErrNotNumber},
		{"true", Number{}, ErrNotNumber},
	} {
		if got, err := ParseNumber(tt.text); got != tt.want || !errors.Is(err, tt.err) {
			t.Errorf("%q: %+v, %v, want %+v, %v", tt.text, got, err, tt.want, tt.err)
		}
	}
}

func TestNumberString(t *testing.T) {
	for _, tt := range []struct {
		n    Number
		want string
	}{
		{Number{}, "0"},
		{Number{Whole: -3}, "-3"},
		{Number{Whole: 2, Fraction: 0.5}, "2.5"},
		{Number{Whole: 1, Fraction: -1.5}, "-0.5"},
		{Number{Fraction: 6}, "6"},
		{Number{Whole: 1, Fraction: -1}, "0"},
		{Number{Fraction: 123456789.25}, "123456789.25"},
		{Number{Fraction: 1e18}, "1e+18"},
		{Number{Fraction: -1e-7}, "-1e-07"},
	} {
		if got := tt.n.String(); got != tt.want {
			t.Errorf("%+v is written %q, want %q", tt.n, got, tt.want)
		}
	}
}

func TestNumberOf(t *testing.T) {
	for f, want := range map[float64]Number{
		3: {Whole: 3}, -2.5: {Fraction: -2.5}, 1 << 53: {Whole: 1 << 53}, 1e18: {Fraction: 1e18}, -1e300: {Fraction: -1e300},
	} {
		if got := NumberOf(f); got != want {
			t.Errorf("%v: %+v, want %+v", f, got, want)
		}
	}
}

// A number survives a round trip through its binary encoding and through its text form.
func TestNumberRoundTrip(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		n := Number{Whole: rapid.Int64().Draw(t, "whole"), Fraction: clampFinite(rapid.Float64().Draw(t, "fraction"))}
		rd := wire.NewReader(AppendNumber(nil, n))
		if got := ReadNumber(rd); got != n || rd.Close() != nil {
			t.Fatalf("%+v came back as %+v, %v", n, got, rd.Err())
		}
		if !n.inRange() {
			return
		}
		text := n.String()
		if f, err := strconv.ParseFloat(text, 64); err != nil || n.Fraction != 0 && f != n.Float() {
			t.Fatalf("%+v is written %q, which is %v, %v", n, text, f, err)
		}
		got, err := ParseNumber(text)
		if err != nil || got.Float() != n.Float() {
			t.Fatalf("%+v is written %q and read as %+v, %v", n, text, got, err)
		}
	})
}

// The integer part of a Number stays exact. Adding large integers until the sum overflows, and subtracting
// them again, restores the original number. Adding a fraction to a large integer loses no digits.
func TestWholeNumbersStayExact(t *testing.T) {
	most := Number{Whole: MaxWhole}
	far := most
	for range 40 {
		far = far.Plus(most)
	}
	for range 40 {
		far = far.Minus(most)
	}
	if far != most {
		t.Errorf("%+v after overflowing and subtracting again, want %+v", far, most)
	}
	half := Number{Fraction: 0.5}
	if got := most.Plus(half).Plus(Number{Whole: -1}).Minus(half); got.String() != "576460752303423487" {
		t.Errorf("got %v", got)
	}
	huge := Number{Fraction: math.MaxFloat64}
	if got := huge.Plus(huge); got.inRange() || math.IsInf(got.Float(), 0) {
		t.Errorf("the sum of two largest floats is %v, in range %v", got, got.inRange())
	}
}

// A value written as a float, such as 1e3, still counts as a float after integer increments are added to it.
// The type matters because Redis's integer increment commands must reject such a value.
func TestFloatBaseStaysFloat(t *testing.T) {
	thousand, err := ParseNumber("1e3")
	if err != nil {
		t.Fatal(err)
	}
	if sum := thousand.plusIncrements(Number{Whole: 1}); sum.Fraction == 0 || sum.String() != "1001" {
		t.Errorf("1e3 and 1: %+v", sum)
	}
	if sum := thousand.plusIncrements(Number{Fraction: 0.5}).plusIncrements(Number{Fraction: 0.5}); sum != (Number{Whole: 1001}) {
		t.Errorf("1e3 and two halves: %+v", sum)
	}
}
