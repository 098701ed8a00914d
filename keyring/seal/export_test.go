package seal

// At returns a copy of d whose rotation calls step at every point where the process might be killed.
func At(d Directory, step func(name string)) Directory {
	d.step = step
	return d
}

// ParseFile parses the contents of seal.json and encodes them again.
func ParseFile(content []byte) ([]byte, error) {
	f, err := parseFile(content)
	if err != nil {
		return nil, err
	}
	return f.encode()
}
