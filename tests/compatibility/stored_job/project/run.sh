python3 -c "pass"
python3 ask.py
