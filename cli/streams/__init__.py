"""Line-oriented input and output for `dledger produce` and `dledger consume`."""
