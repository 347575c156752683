"""Parts for Django projects."""
